import { api, removeEach } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import { plural } from "~/lib/format";
import { returnToList } from "~/state/router";
import { AffectedQueues, sumOf } from "./AffectedQueues";

export function DeleteQueuesDialog({ queues }: { queues: Schema["Queue"][] }) {
  const subject = plural(queues.length, "queue");
  async function submit() {
    await removeEach(queues, ({ vhost, name }) =>
      api.delete("/api/queues/{vhost}/{name}", [vhost, name]),
    );
    returnToList("queues");
    return `Deleted ${subject}.`;
  }
  const loss = `This permanently deletes ${subject} with all bindings and ${plural(sumOf(queues, "messages"), "message")}, and any that have arrived since the last refresh. It cancels ${plural(sumOf(queues, "consumers"), "consumer")}.`;
  return (
    <FormDialog title={`Delete ${subject}`} action="Delete" loss={loss} onSubmit={submit}>
      <AffectedQueues queues={queues} />
    </FormDialog>
  );
}
