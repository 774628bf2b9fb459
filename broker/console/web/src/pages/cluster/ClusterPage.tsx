import { PlusIcon } from "lucide-preact";
import { api, resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { TextField } from "~/components/forms/TextField";
import { Loaded } from "~/components/Loaded";
import { Page } from "~/components/Page";
import { Stats } from "~/components/Stats";
import { Tabs } from "~/components/Tabs";
import { printable } from "~/lib/format";
import { hasRole } from "~/state/session";
import { AddNodeDialog } from "./AddNodeDialog";
import { ClusterMap } from "./ClusterMap";
import { FeatureTables } from "./FeatureTables";
import { shardState } from "./health";
import { ShardTable } from "./ShardTable";

function RenameDialog({ name }: { name: string }) {
  async function submit(form: FormValues) {
    await api.put("/api/cluster-name", [], { name: form.text("name") });
    return "Renamed the cluster.";
  }
  return (
    <FormDialog title="Rename the cluster" action="Save" onSubmit={submit}>
      <TextField label="Name" name="name" initial={name} required />
    </FormDialog>
  );
}

function RebalanceDialog() {
  async function submit() {
    await api.post("/api/rebalance/queues", []);
    return "Requested rebalancing.";
  }
  return (
    <FormDialog title="Rebalance the cluster" action="Rebalance" onSubmit={submit}>
      <p>
        Warren spreads leaders and replicas evenly over nodes and zones. Clients stay connected.
      </p>
    </FormDialog>
  );
}

export function ClusterPage() {
  const query = useQuery(resource("/api/cluster"));
  const { data } = query;
  const actions = data && hasRole("administrator") && (
    <>
      <Button opens={<RenameDialog name={data.name} />}>Rename</Button>
      <Button opens={<RebalanceDialog />}>Rebalance</Button>
      <Button primary icon={PlusIcon} opens={<AddNodeDialog cluster={data} />}>
        Add node
      </Button>
    </>
  );
  return (
    <Page title="Cluster" description={data && printable(data.name)} actions={actions}>
      <Loaded query={query}>
        {(cluster) => {
          const { nodes, shards } = cluster;
          return (
            <>
              <Stats
                items={{
                  "Reachable nodes": `${nodes.filter((it) => it.reachable).length} of ${nodes.length}`,
                  "Healthy shards": `${shards.filter((it) => shardState(it, nodes) === "healthy").length} of ${shards.length}`,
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
