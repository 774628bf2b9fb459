import { api } from "~/api/client";
import { Checkbox } from "~/components/forms/Checkbox";
import { Field } from "~/components/forms/Field";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { type Suggestion, TableEditor } from "~/components/forms/TableEditor";
import { TextField } from "~/components/forms/TextField";
import { quoted } from "~/lib/format";

const PROPERTIES: Suggestion[] = [
  ["Content type", "content_type", "text", "application/json"],
  ["Message ID", "message_id", "text"],
  ["Correlation ID", "correlation_id", "text"],
  ["Reply to", "reply_to", "text"],
  ["Priority", "priority", "number"],
  ["Expiration", "expiration", "text", "Milliseconds"],
];

interface Props {
  vhost: string;
  exchange: string;
  /** Publishes directly to this queue. */
  queue?: string;
  delayed?: boolean;
}

export function PublishDialog({ vhost, exchange, queue, delayed }: Props) {
  async function submit(form: FormValues) {
    if (queue && !queue.isWellFormed())
      throw new Error(
        "The queue's name is not UTF-8, so it cannot be a routing key here. Publish through a bound exchange.",
      );
    const { routed } = await api.post(
      "/api/exchanges/{vhost}/{exchange}/publish",
      [vhost, exchange],
      {
        routing_key: queue ?? form.text("routing_key"),
        payload: form.text("payload"),
        payload_encoding: form.checked("base64") ? "base64" : "string",
        properties: {
          delivery_mode: form.checked("persistent") ? 2 : 1,
          headers: form.table("headers"),
          ...form.table("properties"),
        },
      },
    );
    // A delayed exchange routes a message only when it is due.
    if (!routed && !delayed)
      throw new Error(
        "The message reached no queue and was dropped. Check the routing key and the bindings.",
      );
    return routed
      ? "Published the message."
      : "Published the message. It has not reached a queue yet.";
  }
  return (
    <FormDialog
      title={`Publish to ${quoted(queue ?? exchange)}`}
      action="Publish"
      onSubmit={submit}
    >
      {queue === undefined && <TextField label="Routing key" name="routing_key" />}
      <Field label="Payload" name="payload">
        {(attributes) => <textarea {...attributes} rows={6} spellcheck={false} />}
      </Field>
      <div>
        <Checkbox label="Base64" name="base64" hint="decode the text before publishing" />
        <Checkbox label="Persistent" name="persistent" initial />
      </div>
      <TableEditor
        label="Headers"
        name="headers"
        suggestions={delayed ? [["Delay", "x-delay", "number", "Milliseconds"]] : []}
      />
      <TableEditor label="Properties" name="properties" suggestions={PROPERTIES} />
    </FormDialog>
  );
}
