import { api, loadIfPresent, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";

interface Selection {
  vhost: string;
  queue: string;
  to: string;
  dry_run: boolean;
  allow_unencrypted: boolean;
}

/** Creates the selected queue from the backup if it is missing. Returns whether it was missing. */
async function createQueue(backup: string, options: Selection): Promise<boolean> {
  const { vhost, queue, to } = options;
  if (!queue) return false;
  const target = resource("/api/queues/{vhost}/{name}", vhost, to || queue);
  if (await loadIfPresent(target.with({ disable_stats: true }))) return false;
  const { blocked } = await api.post("/api/backups/{name}/restore", [backup], undefined, {
    options,
  });
  if (blocked.length > 0)
    throw new Error(`Cannot create the queue ${quoted(to || queue)}: ${blocked.join("; ")}`);
  return true;
}

export function RestoreMessagesDialog({ backup: { name, warning } }: { backup: Schema["Backup"] }) {
  async function submit(form: FormValues) {
    const queue = form.text("queue");
    const selection = {
      vhost: form.text("vhost") || (queue && "/"),
      queue,
      to: form.text("to"),
      dry_run: form.checked("dry_run"),
      allow_unencrypted: form.checked("allow_unencrypted"),
    };
    if (selection.to && !queue)
      throw new Error("To restore into another queue, fill in “Only this queue”.");
    const isNew = await createQueue(name, selection);
    const options = {
      ...selection,
      assume_definitions: isNew,
      shift_time: form.checked("shift_time"),
      allow_duplicates: form.checked("allow_duplicates"),
    };
    await api.post("/api/backup-jobs/restore/{name}", [name], undefined, { options });
    if (options.dry_run) return "Started the dry run.";
    return isNew ? "Created the queue and started the restore." : "Started the restore.";
  }
  return (
    <FormDialog title={`Restore the messages of ${quoted(name)}`} action="Start" onSubmit={submit}>
      <p>
        A single queue is created if it is missing. For several queues, first restore the
        definitions without links. Afterwards, restore them again to start the links. Consumers
        receive the restored messages even if they have processed them since the backup.
      </p>
      <TextField label="Only this vhost" name="vhost" />
      <TextField
        label="Only this queue"
        name="queue"
        hint="Without a vhost, the queue is in “/”."
      />
      <TextField label="Into another queue" name="to" hint="The original queue stays as it is." />
      <Checkbox
        label="Allow duplicates"
        name="allow_duplicates"
        hint="Also restores into queues that may still have the messages"
      />
      <Checkbox label="Keep the TTL and delay that each message had left" name="shift_time" />
      {warning === "not encrypted" && (
        <Checkbox label="Trust this backup although it is not encrypted" name="allow_unencrypted" />
      )}
      <Checkbox label="Dry run" name="dry_run" hint="Only counts the messages" initial />
    </FormDialog>
  );
}
