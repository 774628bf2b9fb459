import { SearchXIcon } from "lucide-preact";
import { useState } from "preact/hooks";
import { Empty } from "~/components/Empty";
import { valueAt } from "~/lib/fields";
import { useParameter } from "~/state/router";
import { FilterInput } from "./FilterInput";
import { PAGE_SIZE, Pager } from "./Pager";
import { type Sorting, Table, type TableProps } from "./Table";

interface Props<T> extends TableProps<T> {
  /** Adds a filter that searches this text of each row. */
  filterBy?(row: T): string;
}

function compare(left: unknown, right: unknown): number {
  if (typeof left === "number" && typeof right === "number") return left - right;
  return String(left ?? "").localeCompare(String(right ?? ""));
}

/** A table that the browser filters, sorts and pages, for lists that the API returns whole. */
export function LocalTable<T>({ rows, filterBy, empty, ...table }: Props<T>) {
  const filter = useParameter("filter").toLowerCase();
  const [sorting, setSorting] = useState<Sorting>();
  const [wantedPage, setPage] = useState(1);
  const matches = rows.filter((row) => !filterBy || filterBy(row).toLowerCase().includes(filter));
  if (sorting) {
    const { field, descending } = sorting;
    matches.sort((a, b) => compare(valueAt(a, field), valueAt(b, field)) * (descending ? -1 : 1));
  }
  const page = Math.max(1, Math.min(wantedPage, Math.ceil(matches.length / PAGE_SIZE)));
  return (
    <>
      {filterBy && rows.length > 0 && (
        <div class="toolbar row">
          <FilterInput label={`Filter ${table.label.toLowerCase()}`} />
        </div>
      )}
      <Table
        {...table}
        rows={matches.slice((page - 1) * PAGE_SIZE, page * PAGE_SIZE)}
        sorting={sorting}
        onSort={setSorting}
        empty={rows.length > 0 ? <Empty icon={SearchXIcon} title="No matches" /> : empty}
      />
      <Pager page={page} total={matches.length} onPage={setPage} />
    </>
  );
}
