import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import type { SelectOption } from "~/components/forms/Select";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";

const PATH = "/api/queues/{vhost}/{name}/pause";
const DURATIONS: SelectOption[] = [
  ["900", "15 minutes"],
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["0", "Until it is resumed"],
];

export function PauseDialog({ queue: { vhost, name } }: { queue: Schema["Queue"] }) {
  async function submit(form: FormValues) {
    const seconds = form.number("seconds") || undefined;
    await api.put(PATH, [vhost, name], { seconds, reason: form.text("reason") });
    return `Paused ${quoted(name)}.`;
  }
  return (
    <FormDialog title={`Pause ${quoted(name)}`} action="Pause" onSubmit={submit}>
      <p class="muted">
        The queue stops its deliveries. Its consumers stay connected, and publishing continues.
      </p>
      <SelectField label="Duration" name="seconds" options={DURATIONS} initial="3600" />
      <TextField label="Reason" name="reason" hint="Other users see this text." />
    </FormDialog>
  );
}

export function ResumeDialog({ queue: { vhost, name, pause } }: { queue: Schema["Queue"] }) {
  async function submit() {
    await api.delete(PATH, [vhost, name]);
    return `Resumed ${quoted(name)}.`;
  }
  return (
    <FormDialog title={`Resume ${quoted(name)}`} action="Resume" onSubmit={submit}>
      <p class="muted">
        {quoted(pause?.user ?? "")} has paused this queue{pause?.reason ? `: ${pause.reason}` : "."}
      </p>
    </FormDialog>
  );
}
