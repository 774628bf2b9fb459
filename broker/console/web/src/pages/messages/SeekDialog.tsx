import { resource } from "~/api/client";
import type { ObjectRef } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";
import { setParameters } from "~/state/router";

/** Moves the message browser of a stream to an offset or a time. */
export function SeekDialog({ queue }: { queue: ObjectRef }) {
  async function submit(form: FormValues) {
    const [offset, time] = [form.text("offset"), form.text("time")];
    if (!offset === !time) throw new Error("Enter either an offset or a time.");
    const offsets = resource("/api/queues/{vhost}/{name}/offsets", queue.vhost, queue.name);
    const at = Math.max(new Date(time).getTime(), 0);
    const from = offset || String((await offsets.with({ at }).load()).offset_at);
    setParameters({ from });
    return `Showing messages from offset ${from}.`;
  }
  return (
    <FormDialog title="Go to a position" action="Go" onSubmit={submit}>
      <TextField label="Offset" name="offset" type="number" min={0} />
      <TextField label="Or stored since" name="time" type="datetime-local" />
    </FormDialog>
  );
}
