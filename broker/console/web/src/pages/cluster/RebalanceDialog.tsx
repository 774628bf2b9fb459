import { api } from "~/api/client";
import { FormDialog } from "~/components/forms/FormDialog";

export function RebalanceDialog() {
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
