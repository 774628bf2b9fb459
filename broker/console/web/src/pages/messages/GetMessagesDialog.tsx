import { useState } from "preact/hooks";
import { api } from "~/api/client";
import type { ObjectRef, Schema } from "~/api/types";
import { Badges } from "~/components/Badge";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { download } from "~/lib/download";
import { MessageView } from "./MessageView";
import { payloadBytes } from "./payload";

const MODES = [
  ["ack_requeue_true", "Requeue"],
  ["reject_requeue_true", "Reject and requeue"],
  ["ack_requeue_false", "Acknowledge and remove"],
  ["reject_requeue_false", "Reject and dead-letter"],
] as const;

const LOSSES: Record<string, string> = {
  ack_requeue_false:
    "The messages are permanently removed from the queue. This dialog then holds the only copies, until you close it or get more.",
  reject_requeue_false:
    "The messages are removed from the queue. They are lost unless the queue has a dead letter exchange that routes them.",
};

/** Takes messages as a consumer would, with `basic.get`. */
export function GetMessagesDialog({ queue }: { queue: ObjectRef }) {
  const [ackmode, setAckmode] = useState<string>(MODES[0][0]);
  const [messages, setMessages] = useState<Schema["Message"][]>();
  async function submit(form: FormValues) {
    setMessages(undefined);
    setMessages(
      await api.post("/api/queues/{vhost}/{queue}/get", [queue.vhost, queue.name], {
        ackmode,
        count: form.number("count"),
        encoding: "auto",
      }),
    );
    return undefined;
  }
  return (
    <FormDialog title="Get messages" action="Get" wide loss={LOSSES[ackmode]} onSubmit={submit}>
      <p class="muted">
        This takes messages as a consumer would. Requeued messages are marked as redelivered.
      </p>
      <div class="fields">
        <TextField label="Count" name="count" type="number" initial={1} min={1} max={20} required />
        <SelectField label="Afterwards" name="ackmode" options={MODES} onChange={setAckmode} />
      </div>
      {messages?.length === 0 && <Empty title="The queue has no ready messages" />}
      {messages?.map((message, index) => (
        <Card
          title={`Message ${index + 1}`}
          actions={<Badges labels={[message.redelivered && "redelivered"]} />}
        >
          <div class="padded">
            <MessageView
              message={message}
              onDownload={() => download("message.bin", payloadBytes(message))}
            />
          </div>
        </Card>
      ))}
    </FormDialog>
  );
}
