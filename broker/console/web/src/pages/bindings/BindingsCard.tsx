import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { ObjectRef, Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badge } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { ObjectLink } from "~/components/ObjectLink";
import { Pairs } from "~/components/Pairs";
import { actionsColumn, type Column } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf } from "~/lib/fields";
import { BindDialog } from "./BindDialog";
import { UnbindDialog } from "./UnbindDialog";

/** The end of the bindings at which the page's object is: a queue, or either end for an exchange. */
export type BindingSide = "queue" | "source" | "destination";

const TITLES = { queue: "Bindings", source: "Outgoing bindings", destination: "Incoming bindings" };

const COLUMNS: Column<Schema["Binding"]>[] = [
  {
    label: "From exchange",
    sort: "source",
    cell: ({ vhost, source }) => <ObjectLink kind="exchange" vhost={vhost} name={source} />,
  },
  {
    label: "Binding key",
    sort: "routing_key",
    cell: (row) => (
      <code>
        <Name>{row.routing_key}</Name>
      </code>
    ),
  },
  {
    label: "To",
    sort: "destination",
    cell: (row) => (
      <>
        <Badge>{row.destination_type}</Badge>{" "}
        <ObjectLink
          kind={row.destination_type === "queue" ? "queue" : "exchange"}
          vhost={row.vhost}
          name={row.destination}
        />
      </>
    ),
  },
  { label: "Arguments", kind: "prose", cell: (row) => <Pairs table={row.arguments} /> },
  actionsColumn(
    (row) =>
      row.source && (
        <Button danger opens={<UnbindDialog binding={row} />}>
          Unbind
        </Button>
      ),
  ),
];

export function BindingsCard({ vhost, name, side }: ObjectRef & { side: BindingSide }) {
  const path =
    side === "queue"
      ? "/api/queues/{vhost}/{name}/bindings"
      : (`/api/exchanges/{vhost}/{name}/bindings/${side}` as const);
  // The API returns all bindings in one response, which can be too large to poll.
  const query = useQuery(resource(path, vhost, name), { live: false });
  return (
    <Card
      title={TITLES[side]}
      actions={
        <Button icon={PlusIcon} opens={<BindDialog vhost={vhost} name={name} side={side} />}>
          Add binding
        </Button>
      }
    >
      <Loaded query={query}>
        {(rows) => (
          <LocalTable
            label={TITLES[side]}
            columns={COLUMNS}
            rows={rows}
            rowKey={(row) =>
              keyOf(row.source, row.destination_type, row.destination, row.properties_key)
            }
            filterBy={
              side === "source" ? (row) => `${row.destination} ${row.routing_key}` : undefined
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
