import type { Schema } from "~/api/types";
import { Badge, type Tone } from "~/components/Badge";
import { Card } from "~/components/Card";
import { Notice } from "~/components/Notice";
import { Prose } from "~/components/Prose";
import { Stats } from "~/components/Stats";
import { type Column, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf } from "~/lib/fields";
import { formatCount, plural, printable } from "~/lib/format";

/** The actions in the order in which they need the reader's attention. */
const TONES: Record<string, Tone> = {
  delete: "danger",
  conflict: "warning",
  unsupported: "warning",
  change: "accent",
  create: "good",
};
const rank = (entry: Schema["ImportEntry"]) => Object.keys(TONES).indexOf(entry.action);

const COLUMNS: Column<Schema["ImportEntry"]>[] = [
  {
    label: "Action",
    sort: "action",
    cell: ({ action }) => <Badge tone={TONES[action]}>{action}</Badge>,
  },
  textColumn("Kind", "kind"),
  textColumn("Vhost", "vhost"),
  textColumn("Name", "name"),
  { label: "Detail", kind: "prose", cell: ({ detail }) => printable(detail, 1000) },
];

export function ImportSummary({ report }: { report: Schema["ImportReport"] }) {
  const [created, changed, deleted] = report.dry_run
    ? (["To create", "To change", "To delete"] as const)
    : (["Created", "Changed", "Deleted"] as const);
  return (
    <>
      <Stats
        items={{
          [created]: formatCount(report.created),
          [changed]: formatCount(report.changed),
          [deleted]: formatCount(report.deleted),
          Unchanged: formatCount(report.unchanged),
        }}
      />
      {report.entries.some((it) => TONES[it.action] === "warning") && (
        <Notice tone="warning">Conflicting and unsupported objects are skipped.</Notice>
      )}
      {report.blocked.map((text) => (
        <Notice tone="warning">
          <Prose text={text} />
        </Notice>
      ))}
      {report.notes.map((text) => (
        <Notice>
          <Prose text={text} />
        </Notice>
      ))}
      <Card>
        <LocalTable
          label="Differences"
          columns={COLUMNS}
          rows={report.entries.toSorted((a, b) => rank(a) - rank(b))}
          rowKey={keyOf}
        />
        {report.omitted > 0 && (
          <p class="card-footer">Not listed: {plural(report.omitted, "more difference")}.</p>
        )}
      </Card>
    </>
  );
}
