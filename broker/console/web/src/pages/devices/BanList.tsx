import { BanIcon, PlusIcon } from "lucide-preact";
import { api, Resource, resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { ActionButton } from "~/components/ActionButton";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { actionsColumn, type Column, textColumn, wideOnly } from "~/components/tables/columns";
import { LocalTable } from "~/components/tables/LocalTable";
import { keyOf } from "~/lib/fields";
import { quoted } from "~/lib/format";
import { BAN_TYPES, BanDialog, type BanType } from "./BanDialog";
import { type Ban, LIST_PACE } from "./mqtt";
import { Moment } from "./parts";

/** Loads all pages, so that the filter finds every ban. A vhost has at most 10,000. */
class AllBans extends Resource<Ban[]> {
  constructor(private readonly source: Resource<Schema["MqttBanPage"]>) {
    super(source.path);
  }

  override async load(signal?: AbortSignal): Promise<Ban[]> {
    const bans = [];
    let after: string | null | undefined;
    do {
      const page = await this.source.with({ after }).load(signal);
      bans.push(...page.bans);
      after = page.next;
    } while (after != null);
    return bans;
  }
}

async function lift({ vhost, type, value }: Ban): Promise<string> {
  await api.delete("/api/mqtt/{vhost}/bans/{type}/{value}", [vhost, type, value]);
  return `Lifted the ban of ${quoted(value)}.`;
}

const COLUMNS: Column<Ban>[] = [
  {
    label: "Banned",
    sort: "value",
    cell: ({ type, value }) => (
      <>
        <Name>{value}</Name>
        <div class="muted small">{BAN_TYPES[type as BanType]?.label ?? type}</div>
      </>
    ),
  },
  wideOnly(textColumn("Reason", "reason")),
  wideOnly(textColumn("Created by", "user")),
  {
    label: "Created",
    sort: "created_ms",
    wideOnly: true,
    cell: (ban) => <Moment millis={ban.created_ms} />,
  },
  { label: "Ends", sort: "expires_ms", cell: (ban) => <Moment millis={ban.expires_ms} future /> },
  actionsColumn((ban) => <ActionButton run={() => lift(ban)}>Lift</ActionButton>),
];

export function BanList({ vhost }: { vhost: string }) {
  const query = useQuery(new AllBans(resource("/api/mqtt/{vhost}/bans", vhost)), LIST_PACE);
  return (
    <Card
      title="Bans"
      description="A ban disconnects the matching MQTT clients, and refuses them for a time."
      actions={
        <Button primary icon={PlusIcon} opens={<BanDialog vhost={vhost} />}>
          Add ban
        </Button>
      }
    >
      <Loaded query={query}>
        {(bans) => (
          <LocalTable
            label="Bans"
            columns={COLUMNS}
            rows={bans}
            rowKey={({ type, value }) => keyOf(type, value)}
            filterBy={({ value, reason }) => `${value} ${reason}`}
            empty={<Empty icon={BanIcon} title="No bans" />}
          />
        )}
      </Loaded>
    </Card>
  );
}
