import { api, removeEach } from "~/api/client";
import type { Schema } from "~/api/types";
import { FormDialog } from "~/components/forms/FormDialog";
import { plural } from "~/lib/format";
import { AffectedQueues, sumOf } from "./AffectedQueues";

export function PurgeQueuesDialog({ queues }: { queues: Schema["Queue"][] }) {
  const subject = plural(queues.length, "queue");
  async function submit() {
    await removeEach(queues, ({ vhost, name }) =>
      api.delete("/api/queues/{vhost}/{name}/contents", [vhost, name]),
    );
    return `Purged ${subject}.`;
  }
  const loss = `This permanently deletes ${plural(sumOf(queues, "messages_ready"), "ready message")}, and any that have arrived since the last refresh. They are not dead-lettered. Unacknowledged messages stay.`;
  return (
    <FormDialog title={`Purge ${subject}`} action="Purge" loss={loss} onSubmit={submit}>
      <AffectedQueues queues={queues} />
    </FormDialog>
  );
}
