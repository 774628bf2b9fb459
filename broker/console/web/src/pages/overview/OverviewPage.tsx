import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import type { ChartSpec } from "~/components/charts/Chart";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { LENGTH_CHART, RATE_CHART } from "~/components/charts/specs";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { Page } from "~/components/Page";
import { Stats } from "~/components/Stats";
import { levelAt, numberAt, rateAt, valueAt } from "~/lib/fields";
import { formatCount, formatRate } from "~/lib/format";
import { ProblemList } from "~/pages/problems/ProblemList";
import { href } from "~/state/router";
import { hasRole } from "~/state/session";
import { LongestQueues } from "./LongestQueues";
import { NodeSummary } from "./NodeSummary";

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
const CHARTS = [TOTAL_RATES, TOTAL_LENGTHS];

export function OverviewPage() {
  const query = useQuery(resource("/api/overview").with(useSampleOptions("lengths", "msg_rates")));
  const isIncomplete = valueAt(query.data, "queue_totals.incomplete") === true;
  const about = query.data && ` Warren ${query.data.product_version} · All vhosts that you can see`;
  return (
    <Page title="Overview" description={about ?? "\u00a0"}>
      <ProblemList brief />
      {isIncomplete && (
        <Notice tone="warning">
          <strong>The totals are incomplete.</strong> Some queues are unavailable or report no
          statistics, so the number of messages is unknown.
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
                  Messages: formatCount(levelAt(overview.queue_totals, "messages")),
                  Published: formatRate(rateAt(overview.message_stats, "publish")),
                  Delivered: formatRate(rateAt(overview.message_stats, "deliver_get")),
                  Queues: linked("queues"),
                  Exchanges: linked("exchanges"),
                  Connections: linked("connections"),
                  Channels: linked("channels"),
                  Consumers: total("consumers"),
                }}
              />
              <Charts specs={CHARTS} source={overview} />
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
