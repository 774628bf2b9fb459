import { api, ensureAbsent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { type Suggestion, TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { Notice } from "~/components/Notice";
import { quoted } from "~/lib/format";
import { MAX_AGE_KEY, OPERATOR_POLICY_KEYS, QUEUE_POLICY_KEYS } from "~/pages/queues/queueKeys";
import type { PolicyKind } from "./PolicyList";

const QUEUE_TARGETS = ["queues", "classic_queues", "quorum_queues", "streams"];
const POLICY_KEYS: Suggestion[] = [
  ...QUEUE_POLICY_KEYS,
  MAX_AGE_KEY,
  ["Read replicas of a stream", "read-replicas", "number"],
  ["Alternate exchange", "alternate-exchange", "text"],
  ["Federation upstream", "federation-upstream", "text"],
  ["Federation upstream set", "federation-upstream-set", "text", "all"],
];

export function PolicyDialog({ kind, policy }: { kind: PolicyKind; policy?: Schema["Policy"] }) {
  const path = `/api/${kind}/{vhost}/{name}` as const;
  const target = policy?.["apply-to"] ?? "queues";
  const targets = new Set([
    ...QUEUE_TARGETS,
    ...(kind === "policies" ? ["exchanges", "all"] : []),
    target,
  ]);
  async function submit(form: FormValues) {
    const { vhost, name } = policy ?? { vhost: form.text("vhost"), name: form.text("name") };
    if (!policy) await ensureAbsent(resource(path, vhost, name), `Policy ${quoted(name)}`);
    await api.put(path, [vhost, name], {
      pattern: form.text("pattern"),
      "apply-to": form.text("target"),
      priority: form.number("priority"),
      definition: form.table("definition"),
    });
    return `Saved policy ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title={policy ? `Edit policy ${quoted(policy.name)}` : "Add a policy"}
      action="Save"
      onSubmit={submit}
    >
      {!policy && (
        <div class="fields">
          <TextField label="Name" name="name" required />
          <VhostField />
        </div>
      )}
      <TextField
        label="Pattern"
        name="pattern"
        initial={policy?.pattern}
        required={!policy}
        hint="A regular expression. For example, ^orders matches names that start with “orders”."
      />
      <div class="fields">
        <SelectField label="Applies to" name="target" options={[...targets]} initial={target} />
        <TextField label="Priority" name="priority" type="number" initial={policy?.priority ?? 0} />
      </div>
      <TableEditor
        label="Definition"
        name="definition"
        initial={policy?.definition}
        suggestions={kind === "policies" ? POLICY_KEYS : OPERATOR_POLICY_KEYS}
      />
      <Notice>
        The policy applies to existing queues immediately. A length limit or an expiry can delete
        their messages.
      </Notice>
    </FormDialog>
  );
}
