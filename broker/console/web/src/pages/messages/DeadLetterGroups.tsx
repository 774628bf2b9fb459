import { useState } from "preact/hooks";
import { resource } from "~/api/client";
import type { ObjectRef, Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badge } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { useSubmit } from "~/components/forms/useSubmit";
import { Loaded } from "~/components/Loaded";
import { ObjectLink } from "~/components/ObjectLink";
import { actionsColumn, type Column, countColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf } from "~/lib/fields";
import { plural, printable } from "~/lib/format";
import { hrefWith } from "~/state/router";
import { DeadLetterTargets } from "./DeadLetterTargets";
import { type MessageOperation, ProcessMessagesDialog } from "./ProcessMessagesDialog";

type Group = Schema["DeadLetterGroup"];

const REASONS = new Map([
  ["rejected", "A consumer rejected the message."],
  ["expired", "The message's time to live ran out."],
  ["maxlen", "The queue exceeded its length limit."],
  ["delivery_limit", "Delivery failed too many times."],
]);

const groupKey = (group: Group) => keyOf(group.reason, group.source);

/** Adds the next part of a scan to the parts before it. */
function merge(earlier: Schema["DeadLetters"], part: Schema["DeadLetters"]): Schema["DeadLetters"] {
  const groups = new Map(earlier.groups.map((group) => [groupKey(group), group]));
  for (const group of part.groups) {
    const known = groups.get(groupKey(group));
    groups.set(
      groupKey(group),
      known ? { ...known, count: known.count + group.count, last_id: group.last_id } : group,
    );
  }
  return {
    ...earlier,
    groups: [...groups.values()],
    scanned: earlier.scanned + part.scanned,
    next: part.next,
  };
}

export function DeadLetterGroups(queue: ObjectRef) {
  const query = useQuery(
    resource("/api/queues/{vhost}/{name}/dead-letters", queue.vhost, queue.name),
    { live: false },
  );
  return (
    <Card
      title="Dead letters in this queue"
      description="Grouped by the reason and the queue in which they were dead-lettered."
    >
      <DeadLetterTargets {...queue} />
      <Loaded query={query}>
        {(first) => <Scan key={query.loadedAt} queue={queue} first={first} />}
      </Loaded>
    </Card>
  );
}

function Scan({ queue, first }: { queue: ObjectRef; first: Schema["DeadLetters"] }) {
  const [scan, setScan] = useState(first);
  const more = useSubmit(async () => {
    const part = resource("/api/queues/{vhost}/{name}/dead-letters", queue.vhost, queue.name).with({
      from: scan.next,
    });
    setScan(merge(scan, await part.load()));
  });
  const dialog = (
    operation: MessageOperation,
    { reason, source, first_id, last_id, count }: Group,
  ) => (
    <ProcessMessagesDialog
      operation={operation}
      queue={queue}
      total={count}
      selection={{ queue_id: scan.queue_id, reason, source, from: first_id, to: last_id }}
    />
  );
  const columns: Column<Group>[] = [
    {
      label: "Reason",
      cell: ({ reason }) => (
        <>
          <Badge tone="warning">{printable(reason, 40)}</Badge>{" "}
          <span class="muted wide-only">{REASONS.get(reason)}</span>
        </>
      ),
    },
    {
      label: "From queue",
      cell: ({ source }) => <ObjectLink kind="queue" vhost={queue.vhost} name={source} />,
    },
    countColumn("Messages", "count"),
    actionsColumn((group) => (
      <>
        <a
          class="button"
          href={hrefWith({
            tab: "messages",
            reason: group.reason,
            source: group.source,
            from: String(group.first_id),
          })}
        >
          Browse
        </a>
        <Button opens={dialog("Replay", group)}>Replay</Button>
        <Button danger opens={dialog("Discard", group)}>
          Discard
        </Button>
      </>
    )),
  ];
  const empty = (
    <Empty title="No dead letters found">
      This tab lists the messages that other queues have dead-lettered into this queue.
    </Empty>
  );
  return (
    <>
      <LocalTable
        label="Dead letters"
        columns={columns}
        rows={scan.groups}
        rowKey={groupKey}
        empty={empty}
      />
      <form class="card-footer row" onSubmit={more.onSubmit}>
        <span class="grow">
          Scanned {plural(scan.scanned, "message")}. {scan.next != null && "The queue has more."}
        </span>
        {more.failure}
        {scan.next != null && <Button submit>{more.busy ? "Scanning…" : "Scan more"}</Button>}
      </form>
    </>
  );
}
