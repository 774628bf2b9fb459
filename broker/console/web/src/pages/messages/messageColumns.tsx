import type { Schema } from "~/api/types";
import { Badge } from "~/components/Badge";
import { Name } from "~/components/Name";
import { type Column, countColumn, textColumn, wideOnly } from "~/components/tables/columns";
import { formatBytes, formatTime, printable } from "~/lib/format";
import { hrefWith } from "~/state/router";
import { payloadPreview } from "./PayloadView";

type Message = Schema["QueuedMessage"];

const preview = (message: Message) =>
  message.corrupt ? <Badge tone="danger">corrupt</Badge> : payloadPreview(message);

const DEATH: Column<Message> = {
  label: "Dead-lettered",
  cell: ({ death }) =>
    death && (
      <>
        <Badge tone="warning">{printable(death.reason, 40)}</Badge> in <Name>{death.source}</Name>
      </>
    ),
};
const DUE: Column<Message> = { label: "Due", cell: (message) => formatTime(message.due_at) };

const STORED: Column<Message> = {
  label: "Stored",
  cell: (message) => formatTime(message.stored_at),
};

/** The columns of the message browser. Columns that no message has a value for are omitted. */
export function messageColumns(messages: Message[]): Column<Message>[] {
  const linkTo = (id: number) => hrefWith({ message: String(id) });
  return [
    { label: "Message", cell: ({ id }) => <a href={linkTo(id)}>#{id}</a> },
    { label: "Payload", cell: preview },
    textColumn("Routing key", "routing_key"),
    wideOnly(textColumn("Exchange", "exchange")),
    ...(messages.some((it) => it.death) ? [DEATH] : []),
    ...(messages.some((it) => it.due_at) ? [DUE] : []),
    ...(messages.some((it) => it.stored_at) ? [STORED] : []),
    countColumn("Size", "payload_bytes", formatBytes),
  ];
}
