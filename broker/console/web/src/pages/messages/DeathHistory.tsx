import { Badge } from "~/components/Badge";
import { Card } from "~/components/Card";
import { Name } from "~/components/Name";
import type { Column } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { type FieldTable, isTable, numberAt, textAt } from "~/lib/fields";
import { formatCount, formatTime, formatValue, printable, UNKNOWN } from "~/lib/format";

const MAX_ENTRIES = 100;
/** Later than the year 5000. Clients that write milliseconds into a timestamp exceed it. */
const MAX_SECONDS = 1e11;

/** An AMQP timestamp as local time, or undefined if the value is no plausible timestamp. */
export const formatTimestamp = (seconds: unknown) =>
  typeof seconds === "number" && seconds >= 0 && seconds < MAX_SECONDS
    ? formatTime(seconds * 1000)
    : undefined;

/** The entries of `x-death`, or undefined if a client has written something else into it. */
export function deathsOf(header: unknown): FieldTable[] | undefined {
  const isValid = (entry: unknown) => isTable(entry) && textAt(entry, "reason") !== "";
  const isList = Array.isArray(header) && header.length > 0 && header.length <= MAX_ENTRIES;
  return isList && header.every(isValid) ? header : undefined;
}

const COLUMNS: Column<FieldTable>[] = [
  {
    label: "Reason",
    cell: (death) => <Badge tone="warning">{printable(textAt(death, "reason"), 40)}</Badge>,
  },
  { label: "Queue", cell: (death) => <Name>{textAt(death, "queue")}</Name> },
  { label: "Count", kind: "number", cell: (death) => formatCount(numberAt(death, "count")) },
  { label: "Time", cell: (death) => formatTimestamp(death.time) ?? UNKNOWN },
  { label: "Exchange", cell: (death) => <Name>{textAt(death, "exchange") || "(default)"}</Name> },
  {
    label: "Routing keys",
    cell: (death) => (
      <Name>{[death["routing-keys"] ?? []].flat().map(formatValue).join(", ")}</Name>
    ),
  },
];

const EXPIRATION: Column<FieldTable> = {
  label: "Original expiration",
  cell: (death) => <Name>{textAt(death, "original-expiration") || UNKNOWN}</Name>,
};

/** Where and why a message was dead-lettered, with the most recent queue first. */
export function DeathHistory({ deaths }: { deaths: FieldTable[] }) {
  const hasExpiration = deaths.some((death) => "original-expiration" in death);
  return (
    <>
      <h3>Dead-letter history (x-death)</h3>
      <Card>
        <Table
          label="Dead-letter history"
          columns={hasExpiration ? [...COLUMNS, EXPIRATION] : COLUMNS}
          rows={deaths}
          rowKey={(death) => String(deaths.indexOf(death))}
        />
      </Card>
    </>
  );
}
