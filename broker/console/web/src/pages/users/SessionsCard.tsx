import { api, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badge } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { FormDialog } from "~/components/forms/FormDialog";
import { Loaded } from "~/components/Loaded";
import { actionsColumn, type Column } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { formatTime, quoted } from "~/lib/format";

function RevokeDialog({ user, id }: { user: string; id?: string }) {
  const subject = id ? "the session" : "all sessions";
  async function submit() {
    if (id) await api.delete("/api/users/{user}/sessions/{id}", [user, id]);
    else await api.delete("/api/users/{user}/sessions", [user]);
    return `Revoked ${subject}.`;
  }
  return (
    <FormDialog
      title={`Revoke ${subject}`}
      action="Revoke"
      onSubmit={submit}
      loss={`${quoted(user)} is logged out of ${subject} and loses any unsaved input. AMQP connections stay open.`}
    />
  );
}

export function SessionsCard({ user }: { user: string }) {
  const query = useQuery(resource("/api/users/{user}/sessions", user));
  const columns: Column<Schema["LoginSession"]>[] = [
    {
      label: "Address",
      cell: (row) => (
        <>
          {row.address} {row.current && <Badge tone="accent">this browser</Badge>}
        </>
      ),
    },
    { label: "Logged in", sort: "created_at", cell: (row) => formatTime(row.created_at) },
    { label: "Expires", cell: (row) => formatTime(row.expires_at) },
    actionsColumn(({ id }) => (
      <Button danger opens={<RevokeDialog user={user} id={id} />}>
        Revoke
      </Button>
    )),
  ];
  return (
    <Card
      title="Console sessions"
      actions={
        <Button danger disabled={!query.data?.length} opens={<RevokeDialog user={user} />}>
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
