import { Columns3Icon, SearchXIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import type { Resource } from "~/api/client";
import { itemsOf, type Listing } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Empty } from "~/components/Empty";
import { Loaded } from "~/components/Loaded";
import { keyOf, numberAt } from "~/lib/fields";
import { plural, quoted } from "~/lib/format";
import { setParameters, useParameter } from "~/state/router";
import { useDebounced } from "~/state/useDebounced";
import { useSelection } from "~/state/useSelection";
import { ColumnsDialog, useVisibleColumns } from "./ColumnsDialog";
import type { Column } from "./columns";
import { FilterInput } from "./FilterInput";
import { PAGE_SIZE, Pager } from "./Pager";
import { type Sorting, Table } from "./Table";

interface Props<T> {
  /** The singular name of a row, such as "queue". */
  noun: string;
  source: Resource<Listing<T>>;
  columns: Column<NoInfer<T>>[];
  emptyHint: string;
  /** The field that the server filters by, and the matches of other fields. */
  search?: { field: string; others(text: string): ComponentChildren };
  /** Buttons that act on the selected rows. */
  bulkActions?(rows: T[]): ComponentChildren;
}

interface Named {
  name: string;
  vhost?: string;
}

const rowKey = (row: Named) => keyOf(row.vhost, row.name);
const goToPage = (page: number) => setParameters({ page: page > 1 ? String(page) : "" });
const sortBy = ({ field, descending }: Sorting) =>
  setParameters({ sort: field, order: descending ? "desc" : "", page: "" });

/** A list that the server filters, sorts and pages. Its state is in the URL. */
export function PagedList<T extends Named>({
  noun,
  source,
  columns,
  emptyHint,
  search,
  bulkActions,
}: Props<T>) {
  const filter = useDebounced(useParameter("filter"));
  const regex = useParameter("regex") !== "";
  const page = Math.max(1, Number.parseInt(useParameter("page"), 10) || 1);
  const sorting = { field: useParameter("sort"), descending: useParameter("order") === "desc" };
  const query = useQuery(
    source.with({
      page,
      page_size: PAGE_SIZE,
      name: filter,
      use_regex: regex,
      sort: sorting.field,
      sort_reverse: sorting.descending,
    }),
  );
  const visibleColumns = useVisibleColumns(columns);
  const rows = itemsOf(query.data);
  const total = numberAt(query.data, "filtered_count");
  const selection = useSelection(rows, rowKey, (row) => row.name);

  // The API refuses a page beyond the end, which happens when the list shrinks.
  const beyondEnd = page > 1 && query.error?.status === 400;
  useEffect(() => {
    if (beyondEnd) goToPage(1);
  }, [beyondEnd]);

  const empty = filter ? (
    <Empty icon={SearchXIcon} title={search ? `No matching ${search.field}` : "No matches"}>
      No {search ? `${noun}'s ${search.field}` : noun} matches {quoted(filter)}.
    </Empty>
  ) : (
    <Empty title={`No ${noun}s`}>{emptyHint}</Empty>
  );
  return (
    <Card>
      <div class="toolbar row">
        <FilterInput label={`Filter ${noun}s`} />
        <label class="checkbox muted">
          <input
            type="checkbox"
            checked={regex}
            onChange={() => setParameters({ regex: regex ? "" : "on", page: "" })}
          />
          Regex
        </label>
        <span class="grow" />
        <span class="muted">
          {selection.rows.length > 0
            ? `${selection.rows.length} selected`
            : total !== undefined && plural(total, noun)}
        </span>
        {selection.rows.length > 0 && bulkActions?.(selection.rows)}
        <Button icon={Columns3Icon} iconOnly opens={<ColumnsDialog columns={columns} />}>
          Choose columns
        </Button>
      </div>
      {filter && !regex && search?.others(filter)}
      <Loaded query={query}>
        {() => (
          <Table
            label={`${noun}s`}
            columns={visibleColumns}
            rows={rows}
            rowKey={rowKey}
            empty={empty}
            sorting={sorting}
            onSort={sortBy}
            selection={bulkActions && selection}
          />
        )}
      </Loaded>
      <Pager page={page} total={total ?? 0} onPage={goToPage} />
    </Card>
  );
}
