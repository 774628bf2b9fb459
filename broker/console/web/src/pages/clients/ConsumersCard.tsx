import type { Schema } from "~/api/types";
import { Badge, Badges, type Tone } from "~/components/Badge";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Name } from "~/components/Name";
import { Notice } from "~/components/Notice";
import { ObjectLink } from "~/components/ObjectLink";
import { Pairs } from "~/components/Pairs";
import { type Column, countColumn, textColumn, wideOnly } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf, textAt } from "~/lib/fields";
import { formatCount, formatDuration, plural, UNKNOWN } from "~/lib/format";

type Consumer = Schema["Consumer"];

/** The tone of each kind of progress, with the most urgent kind first. */
const TONES = new Map<Consumer["progress"], Tone>([
  ["stuck", "danger"],
  ["slow", "warning"],
  ["unknown", "neutral"],
  ["working", "good"],
  ["idle", "good"],
]);
/** A shorter time without an acknowledgement can be just the age of the statistics. */
const NOTABLE_SECONDS = 15;
const urgency = ({ progress }: Consumer) => [...TONES.keys()].indexOf(progress);
const usesStreamProtocol = (consumer: Consumer) => consumer.credits !== undefined;
const channelOf = (consumer: Consumer) => textAt(consumer.channel_details, "name");

function explain(consumer: Consumer): string {
  const { messages_unacknowledged: held, prefetch_count: prefetch, unsettled_seconds } = consumer;
  const holds = `Holds ${prefetch ? `${formatCount(held)} of ${plural(prefetch, "message")}` : plural(held, "message")}`;
  const seconds = unsettled_seconds ?? 0;
  const time = formatDuration(seconds * 1000);
  const stuckFor = formatDuration((consumer.stuck_seconds ?? 0) * 1000);
  if (consumer.stuck_reason === "not-reading")
    return `Has read nothing from its socket for ${stuckFor}.`;
  if (consumer.stuck_reason === "no-credit")
    return consumer.next_offset === undefined
      ? `Has given no credit for ${stuckFor}, and messages are waiting.`
      : `Has given no credit for ${stuckFor}.`;
  switch (consumer.progress) {
    case "stuck":
      return `${holds} and has acknowledged none for ${time}.`;
    case "slow":
      return seconds < NOTABLE_SECONDS
        ? `${holds} while more are waiting.`
        : `${holds} while more are waiting, and has acknowledged none for ${time}.`;
    case "idle":
      return "";
    default:
      return usesStreamProtocol(consumer) ? "" : `${holds}.`;
  }
}

function Progress({ consumer }: { consumer: Consumer }) {
  const { progress, activity_status, ack_required } = consumer;
  if (activity_status === "waiting" && progress === "idle") return <Badge>standby</Badge>;
  const healthy =
    usesStreamProtocol(consumer) && activity_status === "single_active" ? "active" : "up";
  const label = !ack_required && progress === "idle" ? healthy : progress;
  return (
    <>
      <span class={`badge dot ${TONES.get(progress)}`}>{label}</span> {explain(consumer)}
    </>
  );
}

const QUEUE: Column<Consumer> = {
  label: "Queue",
  cell: ({ queue }) => (
    <ObjectLink kind="queue" vhost={textAt(queue, "vhost")} name={textAt(queue, "name")} />
  ),
};

const CONNECTION: Column<Consumer> = {
  label: "Connection",
  cell(row) {
    const name = textAt(row.channel_details, "connection_name");
    return (
      <ObjectLink kind="connection" name={name} label={row.client_name || name.split(" -> ")[0]} />
    );
  },
};

const CHANNEL: Column<Consumer> = {
  label: "Channel",
  cell: (row) => (
    <ObjectLink
      kind="channel"
      name={channelOf(row)}
      label={channelOf(row).replace(/ -> \S+/, "")}
    />
  ),
};

const PROGRESS: Column<Consumer> = {
  label: "State",
  kind: "prose",
  cell: (row) => <Progress consumer={row} />,
};

const STATE: Column<Consumer>[] = [PROGRESS, textColumn("Consumer tag", "consumer_tag")];

/** These columns come first, so that a phone shows the lag without scrolling. */
const SUBSCRIPTION: Column<Consumer>[] = [
  {
    label: "Group or name",
    sort: "arguments.name",
    cell: (row) => (
      <span class="short-name">
        <Name>{textAt(row.arguments, "name") || UNKNOWN}</Name>
      </span>
    ),
  },
  countColumn("Lag", "offset_lag"),
  countColumn("Credit", "credits"),
  PROGRESS,
];

/** The subscription's properties, except those that other columns show. */
const PROPERTIES: Column<Consumer> = {
  label: "Properties",
  cell({ arguments: { name: _name, "single-active-consumer": _isMember, ...others } }) {
    return <Pairs table={others} />;
  },
};

const SETTINGS: Column<Consumer>[] = [
  {
    label: "Mode",
    cell: (row) => (
      <Badges
        labels={[
          row.ack_required ? "manual ack" : "auto ack",
          row.exclusive && "exclusive",
          row.activity_status === "single_active" && "single active",
        ]}
      />
    ),
  },
  countColumn("Prefetch", "prefetch_count"),
  countColumn("Timeout", "consumer_timeout", (millis) =>
    millis ? formatDuration(millis) : "None",
  ),
];

const ARGUMENTS: Column<Consumer> = {
  label: "Arguments",
  cell: (row) => <Pairs table={row.arguments} />,
};

function Advice({ consumers }: { consumers: Consumer[] }) {
  const has = (progress: string) => consumers.some((it) => it.progress === progress);
  if (consumers.some((it) => it.progress === "stuck" && usesStreamProtocol(it))) {
    return (
      <Notice tone="danger">
        A stuck stream consumer receives no messages. Check its application, or close its connection
        so that another member of its group takes over.
      </Notice>
    );
  }
  if (has("stuck")) {
    return (
      <Notice tone="danger">
        A stuck consumer keeps its messages from all other consumers. Check its application, or
        close its connection to requeue them.
      </Notice>
    );
  }
  return has("slow") ? (
    <Notice tone="warning">
      A slow consumer gets its next message only when it acknowledges one. If the backlog grows, add
      consumers, raise their prefetch count or make them faster.
    </Notice>
  ) : null;
}

interface Props {
  consumers: Consumer[];
  queue?: Schema["Queue"];
}

const rowKey = (row: Consumer) => keyOf(channelOf(row), row.consumer_tag);

/** The consumers of a channel or, if `queue` is given, of that queue. */
export function ConsumersCard({ consumers, queue }: Props) {
  const sorted = [...consumers].sort((a, b) => urgency(a) - urgency(b));
  const subscriptions = sorted.filter(usesStreamProtocol);
  const others = sorted.filter((it) => !usesStreamProtocol(it));
  return (
    <>
      {subscriptions.length > 0 && <StreamConsumers consumers={subscriptions} queue={queue} />}
      {(others.length > 0 || subscriptions.length === 0) && (
        <OtherConsumers consumers={others} queue={queue} />
      )}
    </>
  );
}

function StreamConsumers({ consumers, queue }: Props) {
  const columns = [
    ...SUBSCRIPTION,
    queue ? CONNECTION : QUEUE,
    countColumn<Consumer>("Next offset", "next_offset"),
    wideOnly(PROPERTIES),
  ];
  return (
    <Card title="Stream consumers" description="These clients use the stream protocol.">
      <Advice consumers={consumers} />
      <LocalTable label="Stream consumers" columns={columns} rows={consumers} rowKey={rowKey} />
    </Card>
  );
}

function OtherConsumers({ consumers, queue }: Props) {
  const columns = [
    ...(queue ? [CONNECTION, ...STATE, wideOnly(CHANNEL)] : [QUEUE, ...STATE]),
    ...SETTINGS,
    ...(consumers.some((it) => Object.keys(it.arguments).length > 0) ? [ARGUMENTS] : []),
  ];
  const isUnknown = queue && queue.consumers !== 0;
  return (
    <Card title="Consumers">
      <Advice consumers={consumers} />
      <LocalTable
        label="Consumers"
        columns={columns}
        rows={consumers}
        rowKey={rowKey}
        empty={
          isUnknown ? (
            <Empty title="The consumers are unknown">No node has reported them yet.</Empty>
          ) : undefined
        }
      />
    </Card>
  );
}
