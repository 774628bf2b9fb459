import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";

export function RenameClusterDialog({ name }: { name: string }) {
  async function submit(form: FormValues) {
    await api.put("/api/cluster-name", [], { name: form.text("name") });
    return "Renamed the cluster.";
  }
  return (
    <FormDialog title="Rename the cluster" action="Save" onSubmit={submit}>
      <TextField label="Name" name="name" initial={name} required />
    </FormDialog>
  );
}
