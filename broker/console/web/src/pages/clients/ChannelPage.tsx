import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import type { ChartSpec } from "~/components/charts/Chart";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { RATE_CHART } from "~/components/charts/specs";
import { Facts } from "~/components/Facts";
import { Loaded } from "~/components/Loaded";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { StateBadge } from "~/components/StateBadge";
import { Stats } from "~/components/Stats";
import { textAt } from "~/lib/fields";
import { formatCount, yesNo } from "~/lib/format";
import { ConsumersCard } from "./ConsumersCard";

const OUTCOMES: ChartSpec = {
  title: "Publish outcomes",
  unit: "rate",
  series: {
    Confirmed: "message_stats.confirm",
    "Unroutable, returned": "message_stats.return_unroutable",
    "Unroutable, dropped": "message_stats.drop_unroutable",
  },
};

const prefetch = (count: number | null | undefined) =>
  count === 0 ? "Unlimited" : formatCount(count);

export function ChannelPage({ name }: { name: string }) {
  const query = useQuery(
    resource("/api/channels/{name}", name).with(useSampleOptions("msg_rates")),
  );
  return (
    <Page
      title={name}
      parent={["Channels", "channels"]}
      badges={query.data && <StateBadge state={query.data.state} />}
    >
      <Loaded query={query}>
        {(channel) => (
          <>
            <Stats
              items={{
                Unacknowledged: formatCount(channel.messages_unacknowledged),
                Unconfirmed: formatCount(channel.messages_unconfirmed),
                "Consumer prefetch": prefetch(channel.prefetch_count),
                "Channel prefetch": prefetch(channel.global_prefetch_count),
                "Uncommitted messages":
                  channel.transactional && formatCount(channel.messages_uncommitted),
                "Uncommitted acks": channel.transactional && formatCount(channel.acks_uncommitted),
              }}
            />
            <Charts specs={[RATE_CHART, OUTCOMES]} source={channel} />
            <ConsumersCard consumers={channel.consumer_details ?? []} />
            <Card title="Details">
              <Facts
                items={{
                  Connection: (
                    <ObjectLink
                      kind="connection"
                      name={textAt(channel.connection_details, "name")}
                    />
                  ),
                  User: channel.user,
                  Vhost: channel.vhost,
                  Node: <ObjectLink kind="node" name={channel.node} />,
                  "Publisher confirms": yesNo(channel.confirm),
                  Transactional: yesNo(channel.transactional),
                }}
              />
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}
