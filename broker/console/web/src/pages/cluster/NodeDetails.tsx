import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Card } from "~/components/Card";
import { Facts } from "~/components/Facts";
import { Meter } from "~/components/Meter";
import { numberAt, textAt } from "~/lib/fields";
import { formatBytes, formatDuration } from "~/lib/format";

export function NodeDetails({ node }: { node: Schema["Node"] }) {
  const overview = useQuery(resource("/api/overview").with({ columns: "listeners" }), {
    live: false,
  }).data;
  const memory = useQuery(resource("/api/nodes/{node}/memory", node.name)).data;
  const listeners = overview?.listeners?.filter((it) => textAt(it, "node") === node.name) ?? [];
  const used = (category: string) => formatBytes(numberAt(memory, `memory.${category}`));
  return (
    <div class="columns">
      <Card title="Resources">
        <div class="stack padded">
          <Meter label="Memory" value={node.mem_used} limit={node.mem_limit} format={formatBytes} />
          <Meter label="File descriptors" value={node.fd_used} limit={node.fd_total} />
          <Meter label="Sockets" value={node.sockets_used} limit={node.sockets_total} />
          <Facts
            items={{
              "Free disk space": `${formatBytes(node.disk_free)} (alarm below ${formatBytes(node.disk_free_limit)})`,
              "Memory use": `Messages ${used("binary")}, code ${used("code")}, other ${used("other_system")}`,
            }}
          />
        </div>
      </Card>
      <Card title="Process">
        <Facts
          items={{
            Uptime: formatDuration(node.uptime),
            "CPU cores": node.processors,
            "Process ID": node.os_pid,
            "Data directory": node.db_dir,
            Configuration: node.config_files?.join(", "),
            Listeners: (
              <ul>
                {listeners.map((it) => (
                  <li>
                    <code>
                      {textAt(it, "ip_address")}:{numberAt(it, "port")}
                    </code>{" "}
                    <span class="muted">{textAt(it, "protocol")}</span>
                  </li>
                ))}
              </ul>
            ),
          }}
        />
      </Card>
    </div>
  );
}
