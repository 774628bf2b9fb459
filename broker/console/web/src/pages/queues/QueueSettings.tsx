import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badge } from "~/components/Badge";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Facts } from "~/components/Facts";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { isObjectKind, ObjectLink } from "~/components/ObjectLink";
import { Pairs } from "~/components/Pairs";
import { StateBadge } from "~/components/StateBadge";
import type { Column } from "~/components/tables/columns";
import { Table } from "~/components/tables/Table";
import { textAt } from "~/lib/fields";
import {
  formatBytes,
  formatCount,
  formatDuration,
  formatTime,
  formatValue,
  printable,
  yesNo,
} from "~/lib/format";

function withUnit(key: string, value: unknown): string {
  if (typeof value !== "number") return formatValue(value);
  const exact = formatCount(value);
  if (key.endsWith("-bytes")) return `${exact} (${formatBytes(value)})`;
  if (!/(ttl|expires|timeout|retry-min|retry-max)$/.test(key)) return exact;
  return value < 60_000 ? `${exact} ms` : `${exact} ms (${formatDuration(value)})`;
}

function Origin({
  setting: { source, policy },
  vhost,
}: {
  setting: Schema["SettingValue"];
  vhost: string;
}) {
  return (
    <>
      <Badge tone={source === "default" ? "neutral" : "accent"}>{source.replace("_", " ")}</Badge>{" "}
      {policy && isObjectKind(source) && <ObjectLink kind={source} vhost={vhost} name={policy} />}
    </>
  );
}

/** The settings that apply to a queue, and the argument or policy that each comes from. */
export function QueueSettings({ queue }: { queue: Schema["Queue"] }) {
  const { vhost, name } = queue;
  const query = useQuery(resource("/api/queues/{vhost}/{name}/settings", vhost, name));
  const owner = textAt(queue.owner_pid_details, "name");
  const columns: Column<Schema["QueueSetting"]>[] = [
    { label: "Setting", cell: ({ key }) => <code>{printable(key)}</code> },
    {
      label: "Value",
      cell: ({ key, value }) =>
        value == null ? (
          <span class="muted">No effect</span>
        ) : (
          <strong>
            <Name>{withUnit(key, value)}</Name>
          </strong>
        ),
    },
    { label: "Comes from", cell: (setting) => <Origin setting={setting} vhost={vhost} /> },
    {
      label: "Overrides",
      cell: ({ key, overridden }) =>
        overridden.map((it) => (
          <div key={it.source} class="row">
            <s>
              <Name>{withUnit(key, it.value)}</Name>
            </s>
            <Origin setting={it} vhost={vhost} />
          </div>
        )),
    },
  ];
  const replicaState = (node: string) =>
    !queue.online?.includes(node) ? "down" : node === queue.leader ? "leader" : "follower";
  return (
    <>
      <Card
        title="Effective settings"
        description="Arguments are fixed when a queue is declared. Use a policy to change a setting later."
      >
        <Loaded query={query}>
          {(rows) => (
            <Table
              label="Effective settings"
              columns={columns}
              rows={rows}
              rowKey={(row) => row.key}
              empty={<Empty title="No arguments or policies apply" />}
            />
          )}
        </Loaded>
      </Card>
      <div class="columns">
        <Card title="Declaration">
          <Facts
            items={{
              Type: queue.type,
              Durable: yesNo(queue.durable),
              "Auto-delete": yesNo(queue.auto_delete),
              "Exclusive to": owner && <ObjectLink kind="connection" name={owner} />,
              Arguments: <Pairs table={queue.arguments} />,
            }}
          />
        </Card>
        <Card title="Placement">
          <Facts
            items={{
              Node: <ObjectLink kind="node" name={queue.node} />,
              Replicas: queue.members && (
                <ul class="stack tight">
                  {queue.members.map((node) => (
                    <li key={node} class="row">
                      <ObjectLink kind="node" name={node} />
                      <StateBadge state={replicaState(node)} />
                    </li>
                  ))}
                </ul>
              ),
              Memory: formatBytes(queue.memory),
              "Idle since": queue.idle_since && formatTime(queue.idle_since),
            }}
          />
        </Card>
      </div>
    </>
  );
}
