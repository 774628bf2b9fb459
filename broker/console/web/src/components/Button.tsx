import type { LucideIcon } from "lucide-preact";
import type { VNode } from "preact";
import { openDialog } from "~/state/overlays";

interface Props {
  children: string;
  icon?: LucideIcon;
  /** Shows only the icon. The text becomes the accessible name and the tooltip. */
  iconOnly?: boolean;
  primary?: boolean;
  danger?: boolean;
  disabled?: boolean;
  submit?: boolean;
  onClick?: () => void;
  /** The dialog that a click opens. */
  opens?: VNode;
}

export function Button({ children, icon: Icon, iconOnly, opens, ...props }: Props) {
  const classes = [
    "button",
    props.primary && "primary",
    props.danger && "danger",
    iconOnly && "icon-only",
  ];
  const label = iconOnly ? children : undefined;
  return (
    <button
      type={props.submit ? "submit" : "button"}
      class={classes.filter(Boolean).join(" ")}
      disabled={props.disabled}
      aria-label={label}
      title={label}
      onClick={opens ? () => openDialog(opens) : props.onClick}
    >
      {Icon && <Icon />}
      {!iconOnly && children}
    </button>
  );
}
