import { UNKNOWN } from "~/lib/format";
import { href } from "~/state/router";
import { hasRole } from "~/state/session";
import { Name } from "./Name";

const SECTIONS = {
  queue: { path: "queues", needs: "management" },
  exchange: { path: "exchanges", needs: "management" },
  connection: { path: "connections", needs: "management" },
  channel: { path: "channels", needs: "management" },
  device: { path: "devices", needs: "management" },
  policy: { path: "policies", needs: "management" },
  operator_policy: { path: "policies", needs: "management" },
  node: { path: "nodes", needs: "monitoring" },
  user: { path: "users", needs: "administrator" },
  vhost: { path: "vhosts", needs: "administrator" },
} as const;

export type ObjectKind = keyof typeof SECTIONS;
export const isObjectKind = (kind: string): kind is ObjectKind => Object.hasOwn(SECTIONS, kind);

/** The name by which the API addresses the nameless exchange. */
export const DEFAULT_EXCHANGE = "amq.default";

interface Target {
  kind: ObjectKind;
  name: string;
  vhost?: string | null;
}

/** The URL of an object's page, if the user may open it. */
export function objectHref({ kind, name, vhost }: Target): string | undefined {
  const { path, needs } = SECTIONS[kind];
  if (!hasRole(needs)) return undefined;
  switch (kind) {
    case "queue":
    case "device":
      return href([path, vhost ?? "", name]);
    case "exchange":
      return href([path, vhost ?? "", name || DEFAULT_EXCHANGE]);
    case "policy":
      return href([path], { vhost: vhost ?? "", filter: name });
    case "operator_policy":
      return href([path], { vhost: vhost ?? "", filter: name, tab: "operator-policies" });
    default:
      return href([path, name]);
  }
}

export function ObjectLink({ label, ...target }: Target & { label?: string | null }) {
  const text = label || target.name || (target.kind === "exchange" ? "(default)" : "");
  if (!text) return <span class="muted">{UNKNOWN}</span>;
  const url = objectHref(target);
  return url ? (
    <a href={url}>
      <Name>{text}</Name>
    </a>
  ) : (
    <Name>{text}</Name>
  );
}
