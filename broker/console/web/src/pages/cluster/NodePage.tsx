import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import type { ChartSpec } from "~/components/charts/Chart";
import { Charts } from "~/components/charts/Charts";
import { useSampleOptions } from "~/components/charts/samples";
import { CHURN_CHART } from "~/components/charts/specs";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { Page } from "~/components/Page";
import { StateBadge } from "~/components/StateBadge";
import { ObjectProblems } from "~/pages/problems/ObjectProblems";
import { hasRole } from "~/state/session";
import { nodeState } from "./health";
import { NodeDetails } from "./NodeDetails";
import { ResetStatisticsDialog } from "./ResetStatisticsDialog";

const CHARTS: ChartSpec[] = [
  { title: "Memory", unit: "bytes", series: { Used: "mem_used" } },
  { title: "Disk space", unit: "bytes", series: { Free: "disk_free" } },
  { title: "Disk writes", unit: "byteRate", series: { Written: "io_write_bytes" } },
  { title: "Disk syncs", unit: "rate", series: { Syncs: "io_sync_count" } },
  {
    title: "File descriptors",
    unit: "count",
    series: { Open: "fd_used", Sockets: "sockets_used" },
  },
  CHURN_CHART,
];

export function NodePage({ name }: { name: string }) {
  const query = useQuery(resource("/api/nodes/{node}", name).with(useSampleOptions("node_stats")));
  const { data } = query;
  return (
    <Page
      title={name}
      parent={["Cluster", "nodes"]}
      badges={data && <StateBadge state={nodeState(data)} />}
      actions={
        data?.running &&
        hasRole("administrator") && (
          <Button opens={<ResetStatisticsDialog name={name} />}>Reset statistics</Button>
        )
      }
    >
      <Loaded query={query}>
        {(node) => (
          <>
            <ObjectProblems object="node" name={name} />
            {node.running ? (
              <NodeDetails node={node} />
            ) : (
              <Notice>
                <strong>The node is unreachable,</strong> so its current figures are unknown. The
                charts show its last samples.
              </Notice>
            )}
            <Charts specs={CHARTS} source={node} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
