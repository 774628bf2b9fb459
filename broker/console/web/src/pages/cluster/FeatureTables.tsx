import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { StateBadge } from "~/components/StateBadge";
import { type Column, stateColumn, textColumn } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";

const COMMON: Column<{ name: string; desc: string }>[] = [
  textColumn("Name", "name"),
  { label: "Description", kind: "prose", cell: (row) => row.desc },
];

export function FeatureTables() {
  const flags = useQuery(resource("/api/feature-flags"), { live: false });
  const deprecated = useQuery(resource("/api/deprecated-features"), { live: false });
  return (
    <>
      <Card
        title="Feature flags"
        description="Warren reports RabbitMQ's flags for compatibility. They are always enabled."
      >
        <Loaded query={flags}>
          {(rows) => (
            <Table
              label="Feature flags"
              columns={[...COMMON, stateColumn]}
              rows={rows}
              rowKey={(row) => row.name}
            />
          )}
        </Loaded>
      </Card>
      <Card title="Deprecated features">
        <Loaded query={deprecated}>
          {(rows) => (
            <Table
              label="Deprecated features"
              columns={[
                ...COMMON,
                { label: "Phase", cell: (row) => <StateBadge state={row.deprecation_phase} /> },
              ]}
              rows={rows}
              rowKey={(row) => row.name}
            />
          )}
        </Loaded>
      </Card>
    </>
  );
}
