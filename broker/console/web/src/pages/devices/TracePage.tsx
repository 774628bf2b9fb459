import { DownloadIcon, PauseIcon, PlayIcon, RadioIcon } from "lucide-preact";
import { useState } from "preact/hooks";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Badge, type Tone } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { StateBadge } from "~/components/StateBadge";
import type { Column } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { download } from "~/lib/download";
import {
  formatBytes,
  formatClock,
  formatCount,
  formatTime,
  plural,
  printable,
  quoted,
} from "~/lib/format";
import type { ClientRef, Packet } from "./mqtt";
import { KEPT_PACKETS, type Recorded, Recording } from "./Recording";
import { DeleteTraceDialog, StartTraceDialog } from "./TraceDialogs";

type Row = Packet & { number: number };

const DIRECTIONS: Record<string, [label: string, Tone]> = {
  in: ["from client", "accent"],
  out: ["to client", "neutral"],
};

const clockOf = (millis: number) =>
  `${formatClock(millis)}.${String(millis % 1000).padStart(3, "0")}`;

function packetType({ direction, type }: Packet) {
  const [label, tone] = DIRECTIONS[direction] ?? [direction, "warning"];
  return (
    <>
      <Badge tone={tone}>{label}</Badge> <strong>{type}</strong>
    </>
  );
}

const details = (packet: Packet) => <code>{printable(packet.details, 2000)}</code>;

const COLUMNS: Column<Row>[] = [
  { label: "Time", wideOnly: true, cell: ({ time_ms }) => clockOf(time_ms) },
  {
    label: "Packet",
    cell: (packet) => (
      <>
        <span class="narrow-only muted">{clockOf(packet.time_ms)} </span>
        {packetType(packet)}
        <div class="narrow-only prose">{details(packet)}</div>
      </>
    ),
  },
  { label: "Details", kind: "prose", wideOnly: true, cell: details },
  {
    label: "Size",
    kind: "number",
    wideOnly: true,
    cell: ({ direction, bytes }) => direction !== "note" && formatBytes(bytes),
  },
  { label: "Connection", wideOnly: true, cell: ({ peer }) => peer },
  { label: "Node", wideOnly: true, cell: ({ node }) => printable(node) },
];

/** Saves the trace as JSON, together with the numbers that show whether it is complete. */
function save({ trace, packets, dropped, forgotten, silent_nodes, has_more }: Recorded): void {
  const content = { trace, dropped: dropped + forgotten, silent_nodes, has_more, packets };
  download("mqtt-trace.json", JSON.stringify(content, null, 2));
}

export function TracePage(target: ClientRef) {
  const { vhost, client_id } = target;
  const source = resource("/api/mqtt/{vhost}/traces/{client}", vhost, client_id);
  const query = useQuery(new Recording(source));
  const { data } = query;
  const trace = data?.trace;
  return (
    <Page
      title={`Trace of ${client_id}`}
      parent={["Devices", "devices"]}
      badges={trace && <StateBadge state={trace.running ? "running" : "finished"} />}
      description={
        trace && (
          <>
            Started by {quoted(trace.user)} at {formatTime(trace.created_ms)}, until{" "}
            {formatClock(trace.expires_ms)}.{" "}
            <ObjectLink kind="device" vhost={vhost} name={client_id} label="Open device" />
          </>
        )
      }
      actions={
        <>
          <Button opens={<StartTraceDialog {...target} />}>
            {data ? "Start again" : "Start trace"}
          </Button>
          {data && (
            <>
              <Button icon={DownloadIcon} onClick={() => save(data)}>
                Download
              </Button>
              <Button danger opens={<DeleteTraceDialog trace={target} />}>
                Delete
              </Button>
            </>
          )}
        </>
      }
    >
      <Loaded query={query}>
        {(recorded) => <Packets key={recorded.trace.created_ms} latest={recorded} />}
      </Loaded>
    </Page>
  );
}

function Packets({ latest }: { latest: Recorded }) {
  const [paused, setPaused] = useState<Recorded>();
  const { packets, dropped, forgotten, silent_nodes, trace } = paused ?? latest;
  const rows = packets.map((packet, index) => ({ ...packet, number: forgotten + index })).reverse();
  return (
    <Card
      title="Packets"
      description={`${plural(packets.length, "packet")}, newest first`}
      actions={
        <Button
          icon={paused ? PlayIcon : PauseIcon}
          onClick={() => setPaused(paused ? undefined : latest)}
        >
          {paused ? "Resume" : "Pause"}
        </Button>
      }
    >
      {silent_nodes.length > 0 && (
        <Notice tone="warning">
          The list lacks packets of nodes that did not respond: {printable(silent_nodes.join(", "))}
        </Notice>
      )}
      {dropped > 0 && (
        <Notice tone="warning">
          The list lacks {plural(dropped, "packet")}, because a node's buffer was full.
        </Notice>
      )}
      {forgotten > 0 && (
        <Notice>
          This page keeps {formatCount(KEPT_PACKETS)} packets, and has dropped the oldest{" "}
          {formatCount(forgotten)}.
        </Notice>
      )}
      <LocalTable
        label="Packets"
        columns={COLUMNS}
        rows={rows}
        rowKey={(row) => String(row.number)}
        filterBy={(row) => `${row.type} ${row.details} ${row.peer} ${row.node}`}
        empty={
          <Empty icon={RadioIcon} title={trace.running ? "Waiting for packets" : "No packets"} />
        }
      />
    </Card>
  );
}
