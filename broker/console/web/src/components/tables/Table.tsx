import { ArrowDownIcon, ArrowUpIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { Empty } from "~/components/Empty";
import { printable } from "~/lib/format";
import type { RowSelection } from "~/state/useSelection";
import type { Column } from "./columns";

export interface Sorting {
  field: string;
  descending: boolean;
}

export interface TableProps<T> {
  label: string;
  columns: Column<NoInfer<T>>[];
  rows: T[];
  rowKey(row: T): string;
  empty?: ComponentChildren;
}

interface Props<T> extends TableProps<T> {
  sorting?: Sorting;
  onSort?(sorting: Sorting): void;
  selection?: RowSelection<T>;
}

const classOf = <T,>(column: Column<T>) =>
  `${column.kind ?? ""} ${column.wideOnly ? "wide-only" : ""}`;

export function Table<T>({ label, columns, rows, rowKey, empty, selection, ...order }: Props<T>) {
  if (rows.length === 0) return <>{empty ?? <Empty title={`No ${label.toLowerCase()}`} />}</>;
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: keyboard users must be able to scroll a wide table
    <section class="table-scroll" tabIndex={0} aria-label={`${label} table`}>
      <table class="table" aria-label={label}>
        <thead>
          <tr>
            {selection && (
              <th class="select">
                <label>
                  <span class="visually-hidden">Select all</span>
                  <input
                    type="checkbox"
                    checked={rows.every(selection.has)}
                    onChange={(event) => selection.set(rows, event.currentTarget.checked)}
                  />
                </label>
              </th>
            )}
            {columns.map((column) => (
              <Heading key={column.label} column={column} {...order} />
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={rowKey(row)} class={selection?.has(row) ? "selected" : undefined}>
              {selection && (
                <td class="select">
                  <input
                    type="checkbox"
                    aria-label={`Select ${printable(selection.label(row))}`}
                    checked={selection.has(row)}
                    onChange={(event) => selection.set([row], event.currentTarget.checked)}
                  />
                </td>
              )}
              {columns.map((column) => (
                <td key={column.label} class={classOf(column)}>
                  {column.cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

function Heading<T>({
  column,
  sorting,
  onSort,
}: { column: Column<T> } & Pick<Props<T>, "sorting" | "onSort">) {
  const { label, sort: field, kind } = column;
  if (!field || !onSort) {
    return (
      <th scope="col" class={classOf(column)}>
        <span class={kind === "actions" ? "visually-hidden" : undefined}>{label}</span>
      </th>
    );
  }
  const active = sorting?.field === field;
  const direction = sorting?.descending ? "descending" : "ascending";
  // Figures start with the largest value, because that is usually the interesting one.
  const descending = active ? !sorting.descending : kind === "number";
  return (
    <th scope="col" class={classOf(column)} aria-sort={active ? direction : undefined}>
      <button type="button" class="plain-button" onClick={() => onSort({ field, descending })}>
        {label}
        {active && (sorting.descending ? <ArrowDownIcon /> : <ArrowUpIcon />)}
      </button>
    </th>
  );
}
