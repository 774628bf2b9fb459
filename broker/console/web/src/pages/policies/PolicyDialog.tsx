import { ArrowLeftIcon } from "lucide-preact";
import { useState } from "preact/hooks";
import { api, ensureAbsent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Button } from "~/components/Button";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { type Suggestion, TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { quoted } from "~/lib/format";
import { MAX_AGE_KEY, OPERATOR_POLICY_KEYS, QUEUE_POLICY_KEYS } from "~/pages/queues/queueKeys";
import type { PolicyKind } from "./PolicyList";
import { hasOutgrown, lossOf, OUTGROWN, PolicyPreview } from "./PolicyPreview";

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
  const [preview, setPreview] = useState<Schema["PolicyPreview"]>();
  const loss = preview && lossOf(preview);

  async function submit(form: FormValues) {
    const { vhost, name } = policy ?? { vhost: form.text("vhost"), name: form.text("name") };
    if (!policy) await ensureAbsent(resource(path, vhost, name), `Policy ${quoted(name)}`);
    const settings = {
      pattern: form.text("pattern"),
      "apply-to": form.text("target"),
      priority: form.number("priority"),
      definition: form.table("definition"),
    };
    // The preview is repeated before saving, because the queues may have grown since.
    const current = await api.post(`${path}/preview`, [vhost, name], settings);
    if (!preview || hasOutgrown(current, preview)) {
      setPreview(current);
      if (preview) throw new Error(OUTGROWN);
      return undefined;
    }
    await api.put(path, [vhost, name], settings);
    return `Saved policy ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title={policy ? `Edit policy ${quoted(policy.name)}` : "Add a policy"}
      action={preview ? "Save" : "Preview"}
      wide={Boolean(preview)}
      loss={loss}
      consent={loss}
      onSubmit={submit}
    >
      {preview && (
        <>
          <PolicyPreview preview={preview} />
          <div>
            <Button icon={ArrowLeftIcon} onClick={() => setPreview(undefined)}>
              Change the policy
            </Button>
          </div>
        </>
      )}
      <div class="stack policy-form" hidden={Boolean(preview)}>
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
          <TextField
            label="Priority"
            name="priority"
            type="number"
            initial={policy?.priority ?? 0}
          />
        </div>
        <TableEditor
          label="Definition"
          name="definition"
          initial={policy?.definition}
          suggestions={kind === "policies" ? POLICY_KEYS : OPERATOR_POLICY_KEYS}
        />
      </div>
    </FormDialog>
  );
}
