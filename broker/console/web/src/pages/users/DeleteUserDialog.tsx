import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";
import { quoted } from "~/lib/format";
import { returnToList } from "~/state/router";
import { session } from "~/state/session";

export function DeleteUserDialog({ name }: { name: string }) {
  async function submit() {
    await api.delete("/api/users/{user}", [name]);
    returnToList("users");
    return `Deleted user ${quoted(name)}.`;
  }
  const own =
    name === session.value?.user?.name
      ? " This is your own account, so you lose access to the console."
      : "";
  return (
    <FormDialog
      title="Delete the user"
      action="Delete"
      onSubmit={submit}
      loss={`This permanently deletes ${quoted(name)} with all permissions and limits, and closes the user's connections.${own}`}
    />
  );
}
