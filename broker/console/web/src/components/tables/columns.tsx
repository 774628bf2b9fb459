import type { ComponentChildren } from "preact";
import { Name } from "~/components/Name";
import { StateBadge } from "~/components/StateBadge";
import { levelAt, textAt } from "~/lib/fields";
import { formatCount, formatRate, UNKNOWN } from "~/lib/format";

export interface Column<T> {
  label: string;
  cell(row: T): ComponentChildren;
  /** The dotted path of the field to sort by. */
  sort?: string;
  kind?: "number" | "prose" | "actions";
  /** Hides the column on a phone. */
  wideOnly?: boolean;
  /** Hides the column until the user chooses it. */
  optional?: boolean;
}

type KeyOfType<T, V> = {
  [K in keyof T]-?: T[K] extends V | null | undefined ? K : never;
}[keyof T] &
  string;

export function textColumn<T>(label: string, field: KeyOfType<T, string>): Column<T> {
  return { label, sort: field, cell: (row) => <Name>{textAt(row, field) || UNKNOWN}</Name> };
}

function figureColumn<T>(label: string, path: string, format: typeof formatCount): Column<T> {
  function cell(row: T) {
    const value = levelAt(row, path);
    return <span class={value ? undefined : "muted"}>{format(value)}</span>;
  }
  return { label, sort: path, kind: "number", cell };
}

export const countColumn = <T,>(label: string, field: KeyOfType<T, number>, format = formatCount) =>
  figureColumn<T>(label, field, format);

export const rateColumn = <T,>(label: string, counter: string, format = formatRate) =>
  figureColumn<T>(label, `${counter}_details.rate`, format);

export const stateColumn: Column<{ state?: string | null }> = {
  label: "State",
  sort: "state",
  cell: (row) => <StateBadge state={row.state} />,
};

export function actionsColumn<T>(buttons: (row: T) => ComponentChildren): Column<T> {
  return {
    label: "Actions",
    kind: "actions",
    cell: (row) => <div class="row">{buttons(row)}</div>,
  };
}

export const wideOnly = <T,>(column: Column<T>): Column<T> => ({ ...column, wideOnly: true });

export const optional = <T,>(column: Column<T>): Column<T> => ({ ...column, optional: true });
