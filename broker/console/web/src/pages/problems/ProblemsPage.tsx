import { BellOffIcon } from "lucide-preact";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { ActionButton } from "~/components/ActionButton";
import { Badge } from "~/components/Badge";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Page } from "~/components/Page";
import { actionsColumn, type Column, textColumn, wideOnly } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { formatTime } from "~/lib/format";
import { health } from "~/state/health";
import { useStore } from "~/state/store";
import { mayMute, unmute } from "./MuteDialog";
import { ProblemItems } from "./ProblemItems";
import { ProblemList } from "./ProblemList";

const nameOrAll = (name: string | null | undefined) =>
  name == null ? <span class="muted">all</span> : <Name>{name}</Name>;

const COLUMNS: Column<Schema["Mute"]>[] = [
  textColumn("Kind", "kind"),
  { label: "Vhost", sort: "vhost", wideOnly: true, cell: ({ vhost }) => nameOrAll(vhost) },
  {
    label: "Object",
    sort: "name",
    cell: ({ name, name_pattern }) =>
      name_pattern == null ? (
        nameOrAll(name)
      ) : (
        <>
          <Name>{name_pattern}</Name> <Badge>pattern</Badge>
        </>
      ),
  },
  wideOnly(textColumn("Reason", "reason")),
  wideOnly(textColumn("User", "user")),
  {
    label: "Expires",
    sort: "expires_ms",
    wideOnly: true,
    cell: ({ expires_ms }) => (expires_ms ? formatTime(expires_ms) : "never"),
  },
  actionsColumn(
    (mute) => mayMute(mute) && <ActionButton run={() => unmute(mute)}>Unmute</ActionButton>,
  ),
];

export function ProblemsPage() {
  const muted = useStore(health).data?.muted ?? [];
  const mutes = useQuery(resource("/api/mutes"));
  const empty = (
    <Empty icon={BellOffIcon} title="No mutes">
      Mute a warning if you expect it, for example for a queue that is read only at night.
    </Empty>
  );
  return (
    <Page title="Problems" description="All vhosts that you can see">
      <ProblemList />
      {muted.length > 0 && (
        <Card title="Muted problems">
          <ProblemItems items={muted} />
        </Card>
      )}
      <Card title="Mutes" description="A mute also applies if its problem ends and returns.">
        <Loaded query={mutes}>
          {(rows) => (
            <LocalTable
              label="Mutes"
              columns={COLUMNS}
              rows={rows}
              rowKey={(row) => String(row.id)}
              empty={empty}
            />
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
