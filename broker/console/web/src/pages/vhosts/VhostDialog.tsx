import { api, ensureAbsent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import { commaSeparated, type FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";
import { href, navigate } from "~/state/router";

export function VhostDialog({ vhost }: { vhost?: Schema["Vhost"] }) {
  async function submit(form: FormValues) {
    const name = vhost?.name ?? form.text("name");
    if (!vhost) await ensureAbsent(resource("/api/vhosts/{vhost}", name), `Vhost ${quoted(name)}`);
    await api.put("/api/vhosts/{vhost}", [name], {
      description: form.text("description"),
      tags: commaSeparated(form.text("tags")),
      default_queue_type: form.text("type"),
      tracing: form.checked("tracing"),
    });
    const protect = form.checked("protected");
    if (protect && !vhost?.protected_from_deletion)
      await api.post("/api/vhosts/{vhost}/deletion/protection", [name]);
    if (!protect && vhost?.protected_from_deletion)
      await api.delete("/api/vhosts/{vhost}/deletion/protection", [name]);
    if (!vhost) navigate(href(["vhosts", name]));
    return `Saved vhost ${quoted(name)}.`;
  }
  return (
    <FormDialog
      title={vhost ? `Edit vhost ${quoted(vhost.name)}` : "Add a vhost"}
      action="Save"
      onSubmit={submit}
    >
      {!vhost && <TextField label="Name" name="name" required />}
      <TextField label="Description" name="description" initial={vhost?.description} />
      <div class="fields">
        <TextField
          label="Tags"
          name="tags"
          initial={vhost?.tags.join(", ")}
          hint="Separate tags with commas."
        />
        <SelectField
          label="Default queue type"
          name="type"
          options={["classic", "quorum", "stream"]}
          initial={vhost?.default_queue_type}
        />
      </div>
      <div>
        <Checkbox
          label="Protect from deletion"
          name="protected"
          initial={vhost?.protected_from_deletion}
        />
        <Checkbox
          label="Tracing"
          name="tracing"
          hint="copies all traffic to amq.rabbitmq.trace"
          initial={vhost?.tracing}
        />
      </div>
    </FormDialog>
  );
}
