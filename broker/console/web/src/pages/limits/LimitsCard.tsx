import { PlusIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { ObjectLink } from "~/components/ObjectLink";
import { actionsColumn, type Column, countColumn, textColumn } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf, textAt } from "~/lib/fields";
import { hasRole } from "~/state/session";
import { useVhost } from "~/state/vhosts";
import { LIMIT_OWNERS, LimitDialog, type LimitOwner, type LimitRow } from "./LimitDialog";
import { RemoveLimitDialog } from "./RemoveLimitDialog";

export function LimitsCard({ owner }: { owner: LimitOwner }) {
  const { label } = LIMIT_OWNERS[owner];
  const vhost = useVhost();
  const query = useQuery<(Schema["VhostLimits"] | Schema["UserLimits"])[]>(
    owner === "vhost" && vhost
      ? resource("/api/vhost-limits/{vhost}", vhost)
      : resource(`/api/${owner}-limits`),
  );
  const rows = (query.data ?? []).flatMap((limits) =>
    Object.entries(limits.value).map(([name, value]) => ({
      subject: textAt(limits, owner),
      name,
      value: Number(value),
    })),
  );
  const mayChange = hasRole("administrator");
  const columns: Column<LimitRow>[] = [
    { label, sort: "subject", cell: (row) => <ObjectLink kind={owner} name={row.subject} /> },
    textColumn("Limit", "name"),
    countColumn("Value", "value"),
    actionsColumn(
      (row) =>
        mayChange && (
          <>
            <Button opens={<LimitDialog owner={owner} limit={row} />}>Edit</Button>
            <Button danger opens={<RemoveLimitDialog owner={owner} limit={row} />}>
              Remove
            </Button>
          </>
        ),
    ),
  ];
  return (
    <Card
      title={`${label} limits`}
      actions={
        mayChange && (
          <Button
            icon={PlusIcon}
            opens={<LimitDialog owner={owner} />}
          >{`Set ${owner} limit`}</Button>
        )
      }
    >
      <Loaded query={query}>
        {() => (
          <LocalTable
            label={`${label} limits`}
            columns={columns}
            rows={rows}
            rowKey={(row) => keyOf(row.subject, row.name)}
          />
        )}
      </Loaded>
    </Card>
  );
}
