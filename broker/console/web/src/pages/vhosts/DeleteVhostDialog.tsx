import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import { plural, quoted } from "~/lib/format";
import { href, navigate } from "~/state/router";

export function DeleteVhostDialog({ vhost }: { vhost: Schema["Vhost"] }) {
  const { name, messages, incomplete } = vhost;
  async function submit() {
    await api.delete("/api/vhosts/{vhost}", [name]);
    navigate(href(["vhosts"], { vhost: "" }));
    return `Deleted vhost ${quoted(name)}.`;
  }
  const count = messages && !incomplete ? plural(messages, "message") : "messages";
  return (
    <FormDialog
      title="Delete the vhost"
      action="Delete"
      confirmText="delete"
      onSubmit={submit}
      loss={`This permanently deletes ${quoted(name)} with all its queues, exchanges, bindings, policies, permissions and ${count}. Its connections are closed.`}
    />
  );
}
