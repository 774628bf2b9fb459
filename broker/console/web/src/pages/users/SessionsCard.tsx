import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badge } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { actionsColumn, type Column } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { formatTime } from "~/lib/format";
import { RevokeSessionsDialog } from "./RevokeSessionsDialog";

export function SessionsCard({ user }: { user: string }) {
  const query = useQuery(resource("/api/users/{user}/sessions", user));
  const columns: Column<Schema["LoginSession"]>[] = [
    {
      label: "Address",
      cell: (row) => (
        <>
          {row.address} {row.realm && <Badge>{row.realm}</Badge>}{" "}
          {row.current && <Badge tone="accent">this browser</Badge>}
        </>
      ),
    },
    { label: "Logged in", sort: "created_at", cell: (row) => formatTime(row.created_at) },
    { label: "Expires", cell: (row) => formatTime(row.expires_at) },
    actionsColumn(({ id }) => (
      <Button danger opens={<RevokeSessionsDialog user={user} id={id} />}>
        Revoke
      </Button>
    )),
  ];
  return (
    <Card
      title="Console sessions"
      actions={
        <Button danger disabled={!query.data?.length} opens={<RevokeSessionsDialog user={user} />}>
          Revoke all
        </Button>
      }
    >
      <Loaded query={query}>
        {(rows) => (
          <LocalTable label="Sessions" columns={columns} rows={rows} rowKey={(row) => row.id} />
        )}
      </Loaded>
    </Card>
  );
}
