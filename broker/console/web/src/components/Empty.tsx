import { InboxIcon, type LucideIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";

interface Props {
  title: string;
  icon?: LucideIcon;
  action?: ComponentChildren;
  children?: ComponentChildren;
}

/** Explains why there is nothing to show. */
export function Empty({ title, icon: Icon = InboxIcon, action, children }: Props) {
  return (
    <div class="empty">
      <Icon />
      <strong>{title}</strong>
      {children && <p class="muted">{children}</p>}
      {action}
    </div>
  );
}
