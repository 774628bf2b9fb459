import type { Schema } from "~/api/types";
import { Dialog } from "~/components/Dialog";
import { Facts } from "~/components/Facts";
import { Pairs } from "~/components/Pairs";
import { StateBadge } from "~/components/StateBadge";
import { isTable, valueAt } from "~/lib/fields";
import { formatTime, printable } from "~/lib/format";

export function AuditRecordDialog({ entry }: { entry: Schema["AuditRecord"] }) {
  function part(name: string) {
    const table = valueAt(entry.record, `warren.${name}`);
    return isTable(table) && <Pairs table={table} />;
  }
  const lines = JSON.stringify(entry.record, null, 2).split("\n");
  return (
    <Dialog title={entry.action} wide>
      <div class="stack padded">
        <Facts
          items={{
            Time: formatTime(entry.time),
            User: entry.user,
            Node: entry.node,
            Object: entry.name,
            Outcome: <StateBadge state={entry.outcome} />,
            Reason: entry.reason,
            Before: part("before"),
            After: part("after"),
            Details: part("details"),
          }}
        />
        <pre class="code-block">{lines.map((line) => printable(line, line.length)).join("\n")}</pre>
      </div>
    </Dialog>
  );
}
