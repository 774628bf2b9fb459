import { SendIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { ObjectRef } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { useSampleOptions } from "~/components/charts/samples";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { DEFAULT_EXCHANGE } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { Stats } from "~/components/Stats";
import { Tabs } from "~/components/Tabs";
import { rateAt } from "~/lib/fields";
import { formatBytes, formatCount, formatRate, printable } from "~/lib/format";
import { BindingsCard } from "~/pages/bindings/BindingsCard";
import { clientOfQueue } from "~/pages/devices/mqtt";
import { DeviceButton } from "~/pages/devices/parts";
import { DeadLetterGroups } from "~/pages/messages/DeadLetterGroups";
import { LiveTail } from "~/pages/messages/LiveTail";
import { MessageBrowser } from "~/pages/messages/MessageBrowser";
import { MessageSearch } from "~/pages/messages/MessageSearch";
import { PublishDialog } from "~/pages/messages/PublishDialog";
import { ObjectProblems } from "~/pages/problems/ObjectProblems";
import { hasRole } from "~/state/session";
import { AddQueueDialog } from "./AddQueueDialog";
import { DeleteQueuesDialog } from "./DeleteQueuesDialog";
import { PauseDialog, ResumeDialog } from "./PauseDialog";
import { PurgeQueuesDialog } from "./PurgeQueuesDialog";
import { QueueActivity } from "./QueueActivity";
import { discardedTotal } from "./QueueDiscards";
import { hasSetting, QueueFeatures } from "./QueueFeatures";
import { QueueGroups } from "./QueueGroups";
import { QueueSettings } from "./QueueSettings";
import { QueueState } from "./QueueState";
import { StreamOffsets } from "./StreamOffsets";
import { StreamPublishers } from "./StreamPublishers";

export function QueuePage({ vhost, name }: ObjectRef) {
  const query = useQuery(
    resource("/api/queues/{vhost}/{name}", vhost, name).with(
      useSampleOptions("lengths", "msg_rates"),
    ),
  );
  const { data } = query;
  const clientId = clientOfQueue(name);
  const actions = data && (
    <>
      {clientId && <DeviceButton vhost={vhost} client_id={clientId} />}
      <Button
        primary
        icon={SendIcon}
        opens={<PublishDialog vhost={vhost} exchange={DEFAULT_EXCHANGE} queue={name} />}
      >
        Publish
      </Button>
      <Button opens={<AddQueueDialog template={data} />}>Clone</Button>
      {data.type !== "stream" &&
        hasRole("policymaker") &&
        (data.pause ? (
          <Button opens={<ResumeDialog queue={data} />}>Resume</Button>
        ) : (
          <Button opens={<PauseDialog queue={data} />}>Pause</Button>
        ))}
      {data.type !== "stream" && (
        <Button danger opens={<PurgeQueuesDialog queues={[data]} />}>
          Purge
        </Button>
      )}
      <Button danger opens={<DeleteQueuesDialog queues={[data]} />}>
        Delete
      </Button>
    </>
  );
  return (
    <Page
      title={name}
      parent={["Queues", "queues"]}
      description={`Vhost ${printable(vhost)}`}
      actions={actions}
      badges={
        data && (
          <>
            <QueueState queue={data} />
            <QueueFeatures queue={data} />
          </>
        )
      }
    >
      <Loaded query={query}>
        {(queue) => (
          <>
            {queue.state === "down" && (
              <Notice tone="danger">
                The queue has no reachable leader, so its figures are unknown.
              </Notice>
            )}
            <ObjectProblems object="queue" vhost={vhost} name={name} />
            <Stats
              items={{
                Ready: formatCount(queue.messages_ready),
                Unacked: formatCount(queue.messages_unacknowledged),
                Delayed: queue.messages_delayed && formatCount(queue.messages_delayed),
                "Pending dead letters": queue.messages_dlx && formatCount(queue.messages_dlx),
                Discarded: discardedTotal(queue.discards),
                Size: formatBytes(queue.message_bytes),
                Consumers: formatCount(queue.consumers),
                In: formatRate(rateAt(queue.message_stats, "publish")),
                Out: formatRate(rateAt(queue.message_stats, "deliver_get")),
              }}
            />
            <Tabs
              tabs={{
                Activity: <QueueActivity queue={queue} />,
                Messages: <MessageBrowser queue={queue} />,
                Search: <MessageSearch queue={queue} />,
                ...(queue.type === "stream"
                  ? {
                      "Live tail": <LiveTail queue={queue} />,
                      Offsets: <StreamOffsets vhost={vhost} name={name} />,
                      Publishers: <StreamPublishers vhost={vhost} name={name} />,
                    }
                  : { "Dead letters": <DeadLetterGroups vhost={vhost} name={name} /> }),
                Groups: hasSetting(queue, "group-by") && <QueueGroups vhost={vhost} name={name} />,
                Bindings: <BindingsCard vhost={vhost} name={name} side="queue" />,
                Settings: <QueueSettings queue={queue} />,
              }}
            />
          </>
        )}
      </Loaded>
    </Page>
  );
}
