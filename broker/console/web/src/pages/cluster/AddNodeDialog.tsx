import { useState } from "preact/hooks";
import { api } from "~/api/client";
import type { Schema } from "~/api/types";
import { Dialog } from "~/components/Dialog";
import { FormDialog } from "~/components/forms/FormDialog";
import type { FormValues } from "~/components/forms/FormValues";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { Notice } from "~/components/Notice";

const METHODS = [
  ["token", "Start a new node with a join token"],
  ["waiting", "Add a node that runs with --await-join"],
] as const;
const TOKEN_SECONDS = 3600;

export function AddNodeDialog({ cluster }: { cluster: Schema["Cluster"] }) {
  const [method, setMethod] = useState("token");
  const [token, setToken] = useState<Schema["JoinToken"]>();
  async function submit(form: FormValues) {
    if (method === "token") {
      setToken(
        await api.post("/api/cluster/join-tokens", [], { uses: 1, ttl_seconds: TOKEN_SECONDS }),
      );
      return undefined;
    }
    const { id } = await api.post("/api/cluster/nodes", [], {
      address: form.text("address").trim(),
      fingerprint: form.text("fingerprint").trim(),
    });
    return `Added node ${id}. The map shows how its replicas catch up.`;
  }
  if (token) {
    const address = cluster.nodes.find((node) => node.id === cluster.answered_by)?.addresses[0];
    return (
      <Dialog title="Start the new node">
        <div class="stack padded">
          <p>
            Run this command on the new machine, with its own <code>--cluster-addr</code> and{" "}
            <code>--zone</code>. The node appears on the map when it has joined.
          </p>
          <pre class="code-block command">
            WARREN_JOIN_TOKEN={token.token} warren start --join {address}
          </pre>
          <Notice tone="warning">
            The token is a secret and is shown only once. {token.warning}
          </Notice>
        </div>
      </Dialog>
    );
  }
  return (
    <FormDialog
      title="Add a node"
      action={method === "token" ? "Create token" : "Add node"}
      onSubmit={submit}
    >
      <SelectField label="Method" name="method" options={METHODS} onChange={setMethod} />
      {method === "token" ? (
        <p class="muted">The token admits one node and is valid for one hour.</p>
      ) : (
        <>
          <TextField
            label="Address"
            name="address"
            required
            hint="The new node's host and cluster port, such as node4:25672."
          />
          <TextField
            label="Fingerprint"
            name="fingerprint"
            required
            hint="The new node prints it when it starts."
          />
        </>
      )}
    </FormDialog>
  );
}
