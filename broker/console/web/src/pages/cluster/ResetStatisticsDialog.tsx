import { api } from "~/api/client";
import { Checkbox } from "~/components/forms/Checkbox";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { quoted } from "~/lib/format";

export function ResetStatisticsDialog({ name }: { name: string }) {
  async function submit(form: FormValues) {
    if (form.checked("all")) await api.delete("/api/reset", []);
    else await api.delete("/api/reset/{node}", [name]);
    return "Reset the statistics.";
  }
  return (
    <FormDialog
      title="Reset statistics"
      action="Reset"
      onSubmit={submit}
      loss={`The chart history of ${quoted(name)} is lost. Messages are not affected.`}
    >
      <Checkbox label="Also reset all other nodes" name="all" />
    </FormDialog>
  );
}
