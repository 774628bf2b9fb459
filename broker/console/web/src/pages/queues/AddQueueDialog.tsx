import { useState } from "preact/hooks";
import { api, ensureAbsent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { VhostField } from "~/components/forms/VhostField";
import { quoted } from "~/lib/format";
import { href, navigate } from "~/state/router";
import { queueArguments } from "./queueKeys";

/** Declares a queue. With a `template`, the form starts with that queue's settings. */
export function AddQueueDialog({ template }: { template?: Schema["Queue"] }) {
  const [type, setType] = useState(template?.type ?? "");
  const { "x-queue-type": _type, ...initialArguments } = template?.arguments ?? {};
  const isAlwaysDurable = type === "quorum" || type === "stream";
  async function submit(form: FormValues) {
    const [vhost, name] = [form.text("vhost"), form.text("name")];
    await ensureAbsent(
      resource("/api/queues/{vhost}/{name}", vhost, name),
      `Queue ${quoted(name)}`,
    );
    await api.put("/api/queues/{vhost}/{name}", [vhost, name], {
      durable: isAlwaysDurable || form.checked("durable"),
      auto_delete: form.checked("auto_delete"),
      arguments: { ...form.table("arguments"), ...(type && { "x-queue-type": type }) },
    });
    navigate(href(["queues", vhost, name]));
    return `Added queue ${quoted(name)}.`;
  }
  return (
    <FormDialog title="Add a queue" action="Add queue" onSubmit={submit}>
      <TextField label="Name" name="name" required />
      <div class="fields">
        <VhostField initial={template?.vhost} />
        <SelectField
          label="Type"
          name="type"
          initial={type}
          options={[["", "Default of the vhost"], "classic", "quorum", "stream"]}
          onChange={setType}
        />
      </div>
      {!isAlwaysDurable && (
        <div>
          <Checkbox
            label="Durable"
            name="durable"
            hint="replicated, and survives restarts"
            initial={template?.durable ?? true}
          />
          <Checkbox
            label="Auto-delete"
            name="auto_delete"
            hint="deleted after its last consumer leaves"
            initial={template?.auto_delete}
          />
        </div>
      )}
      <TableEditor
        label="Arguments"
        name="arguments"
        initial={initialArguments}
        suggestions={queueArguments(type)}
      />
    </FormDialog>
  );
}
