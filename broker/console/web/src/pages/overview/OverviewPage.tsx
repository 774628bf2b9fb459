import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Chart, type ChartSpec } from "~/components/charts/Chart";
import { useSampleOptions } from "~/components/charts/samples";
import { LENGTH_CHART, RATE_CHART } from "~/components/charts/specs";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { Page } from "~/components/Page";
import { Stats } from "~/components/Stats";
import { numberAt, rateAt } from "~/lib/fields";
import { formatCount, formatRate } from "~/lib/format";
import { href } from "~/state/router";
import { hasRole } from "~/state/session";
import { LongestQueues } from "./LongestQueues";
import { NodeSummary } from "./NodeSummary";
import { ProblemList } from "./ProblemList";

const TOTAL_LENGTHS: ChartSpec = {
  ...LENGTH_CHART,
  series: {
    Ready: "queue_totals.messages_ready",
    Unacknowledged: "queue_totals.messages_unacknowledged",
  },
};
const TOTAL_RATES: ChartSpec = {
  ...RATE_CHART,
  series: { ...RATE_CHART.series, Unroutable: "message_stats.drop_unroutable" },
};

export function OverviewPage() {
  const query = useQuery(resource("/api/overview").with(useSampleOptions("lengths", "msg_rates")));
  const problems = useQuery(resource("/api/problems"));
  const isIncomplete = problems.data?.items.some(
    ({ kind }) => kind === "queue-unavailable" || kind === "statistics-missing",
  );
  const about = query.data && ` Warren ${query.data.product_version} · All vhosts that you can see`;
  return (
    <Page title="Overview" description={about ?? "\u00a0"}>
      <ProblemList query={problems} />
      {isIncomplete && (
        <Notice tone="warning">
          <strong>The totals are incomplete.</strong> The figures and charts below leave out queues
          that are unavailable or report no statistics.
        </Notice>
      )}
      <Loaded query={query}>
        {(overview) => {
          const total = (kind: string) => formatCount(numberAt(overview.object_totals, kind));
          const linked = (kind: string) => <a href={href([kind])}>{total(kind)}</a>;
          return (
            <>
              <Stats
                items={{
                  Messages: formatCount(
                    isIncomplete ? undefined : numberAt(overview.queue_totals, "messages"),
                  ),
                  Published: formatRate(rateAt(overview.message_stats, "publish")),
                  Delivered: formatRate(rateAt(overview.message_stats, "deliver_get")),
                  Queues: linked("queues"),
                  Exchanges: linked("exchanges"),
                  Connections: linked("connections"),
                  Channels: linked("channels"),
                  Consumers: total("consumers"),
                }}
              />
              <div class="columns">
                <Chart spec={TOTAL_RATES} source={overview} />
                <Chart spec={TOTAL_LENGTHS} source={overview} />
              </div>
            </>
          );
        }}
      </Loaded>
      <div class="columns">
        <LongestQueues />
        {hasRole("monitoring") && <NodeSummary />}
      </div>
    </Page>
  );
}
