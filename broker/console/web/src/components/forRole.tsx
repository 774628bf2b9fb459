import { LockIcon } from "lucide-preact";
import type { VNode } from "preact";
import { hasRole, type Role } from "~/state/session";
import { Card } from "./Card";
import { Empty } from "./Empty";

/** The content of a view that needs another tag than its section, or the name of that tag. */
export function forRole(role: Role, content: VNode): VNode {
  if (hasRole(role)) return content;
  return (
    <Card>
      <Empty icon={LockIcon} title="Permission required">
        This view needs the user tag “{role}”. An administrator can add it.
      </Empty>
    </Card>
  );
}
