import { PlusIcon, RadioIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { StateBadge } from "~/components/StateBadge";
import { actionsColumn, type Column, textColumn, wideOnly } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { type Trace, traceHref } from "./mqtt";
import { Moment } from "./parts";
import { DeleteTraceDialog, StartTraceDialog } from "./TraceDialogs";

const COLUMNS: Column<Trace>[] = [
  {
    label: "Client id",
    sort: "client_id",
    cell: (trace) => (
      <a href={traceHref(trace)}>
        <Name>{trace.client_id}</Name>
      </a>
    ),
  },
  { label: "State", cell: (it) => <StateBadge state={it.running ? "running" : "finished"} /> },
  wideOnly(textColumn("Started by", "user")),
  {
    label: "Started",
    sort: "created_ms",
    wideOnly: true,
    cell: (trace) => <Moment millis={trace.created_ms} />,
  },
  {
    label: "End",
    sort: "expires_ms",
    wideOnly: true,
    cell: (trace) => <Moment millis={trace.expires_ms} future={trace.running} />,
  },
  actionsColumn((trace) => (
    <Button danger opens={<DeleteTraceDialog trace={trace} />}>
      Delete
    </Button>
  )),
];

export function TraceList({ vhost }: { vhost: string }) {
  const query = useQuery(resource("/api/mqtt/{vhost}/traces", vhost));
  return (
    <Card
      title="Traces"
      description="A trace records the packets of one client id, also while it reconnects."
      actions={
        <Button primary icon={PlusIcon} opens={<StartTraceDialog vhost={vhost} />}>
          Trace a client
        </Button>
      }
    >
      <Loaded query={query}>
        {({ traces }) => (
          <LocalTable
            label="Traces"
            columns={COLUMNS}
            rows={traces}
            rowKey={(trace) => trace.client_id}
            empty={<Empty icon={RadioIcon} title="No traces" />}
          />
        )}
      </Loaded>
    </Card>
  );
}
