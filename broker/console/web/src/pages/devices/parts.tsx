// Small parts that several pages of MQTT devices show.

import { SearchIcon } from "lucide-preact";
import { Badge } from "~/components/Badge";
import { Empty } from "~/components/Empty";
import { objectHref } from "~/components/ObjectLink";
import { StateBadge } from "~/components/StateBadge";
import { formatDuration, formatTime, quoted, UNKNOWN } from "~/lib/format";
import type { Client, ClientRef } from "./mqtt";

export const vhostNote = (vhost: string) =>
  `Showing the vhost ${quoted(vhost)}. Select another one at the top.`;

export function DeviceButton({ vhost, client_id }: ClientRef) {
  return (
    <a class="button" href={objectHref({ kind: "device", vhost, name: client_id })}>
      Open device
    </a>
  );
}

export function UnfinishedSearch() {
  return (
    <Empty icon={SearchIcon} title="No match yet">
      The search has reached its time limit. Choose Next to continue it.
    </Empty>
  );
}

/** A time as its distance from now. The tooltip has the exact time. */
export function Moment({ millis, future }: { millis?: number | null; future?: boolean }) {
  if (millis == null) return <span class="muted">{UNKNOWN}</span>;
  const text = future
    ? `in ${formatDuration(millis - Date.now())}`
    : `${formatDuration(Date.now() - millis)} ago`;
  return <span title={formatTime(millis)}>{text}</span>;
}

export function ClientState({ client: { connected, imported, connection } }: { client: Client }) {
  if (!connected) return <StateBadge state={imported ? "imported" : "offline"} />;
  if (connection && connection.state !== "running") return <StateBadge state={connection.state} />;
  return (
    <Badge dot tone="good">
      connected
    </Badge>
  );
}

/** When the session ends, unless its client connects. */
export function Expiry({ client }: { client: Client }) {
  const { expires_ms, expiry_seconds: seconds, imported } = client;
  if (expires_ms != null) return <Moment millis={expires_ms} future />;
  if (seconds == null) return <>{imported ? UNKNOWN : "never"}</>;
  if (seconds === 0) return <>on disconnect</>;
  return <>{formatDuration(seconds * 1000).replace(/ 0 \w+$/, "")} after disconnect</>;
}
