import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import { plural, quoted } from "~/lib/format";
import { returnToList } from "~/state/router";

export function DeleteExchangeDialog({
  exchange: { vhost, name, messages_delayed },
}: {
  exchange: Schema["Exchange"];
}) {
  async function submit() {
    await api.delete("/api/exchanges/{vhost}/{name}", [vhost, name]);
    returnToList("exchanges");
    return `Deleted exchange ${quoted(name)}.`;
  }
  const delayed =
    messages_delayed == null ? "" : ` and ${plural(messages_delayed, "delayed message")}`;
  return (
    <FormDialog
      title="Delete the exchange"
      action="Delete"
      onSubmit={submit}
      loss={`This permanently deletes ${quoted(name)} with all its bindings${delayed}. Clients that publish to it get a channel error. Bound queues keep their messages.`}
    />
  );
}
