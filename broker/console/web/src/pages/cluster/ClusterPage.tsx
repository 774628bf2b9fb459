import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { Stats } from "~/components/Stats";
import { Tabs } from "~/components/Tabs";
import { printable } from "~/lib/format";
import { ObjectProblems } from "~/pages/problems/ObjectProblems";
import { hasRole } from "~/state/session";
import { AddNodeDialog } from "./AddNodeDialog";
import { ClusterMap } from "./ClusterMap";
import { FeatureTables } from "./FeatureTables";
import { RebalanceDialog } from "./RebalanceDialog";
import { RenameClusterDialog } from "./RenameClusterDialog";
import { ShardTable } from "./ShardTable";

export function ClusterPage() {
  const query = useQuery(resource("/api/cluster"));
  const { data } = query;
  const actions = data && hasRole("administrator") && (
    <>
      <Button opens={<RenameClusterDialog name={data.name} />}>Rename</Button>
      <Button opens={<RebalanceDialog />}>Rebalance</Button>
      <Button primary icon={PlusIcon} opens={<AddNodeDialog cluster={data} />}>
        Add node
      </Button>
    </>
  );
  return (
    <Page title="Cluster" description={data && printable(data.name)} actions={actions}>
      <ObjectProblems object="cluster" />
      <Loaded query={query}>
        {(cluster) => {
          const { nodes, shards } = cluster;
          const count = (...states: string[]) =>
            shards.filter((it) => states.includes(it.state)).length;
          return (
            <>
              <Stats
                items={{
                  "Reachable nodes": `${nodes.filter((it) => it.reachable).length} of ${nodes.length}`,
                  "Available shards": `${count("healthy", "moving", "degraded")} of ${shards.length}`,
                  "With reduced redundancy": String(count("degraded")),
                  Placement: cluster.settled ? "Settled" : "Unsettled",
                  "Cluster version": cluster.version,
                }}
              />
              <Tabs
                tabs={{
                  Map: <ClusterMap cluster={cluster} />,
                  Shards: <ShardTable cluster={cluster} />,
                  Features: <FeatureTables />,
                }}
              />
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
