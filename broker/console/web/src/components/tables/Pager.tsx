import { Button } from "~/components/Button";
import { formatCount } from "~/lib/format";

export const PAGE_SIZE = 50;

export function Pager({
  page,
  total,
  onPage,
}: {
  page: number;
  total: number;
  onPage(page: number): void;
}) {
  if (total <= PAGE_SIZE) return null;
  const end = Math.min(page * PAGE_SIZE, total);
  return (
    <div class="card-footer row">
      <span class="grow">
        {formatCount((page - 1) * PAGE_SIZE + 1)}–{formatCount(end)} of {formatCount(total)}
      </span>
      <Button disabled={page <= 1} onClick={() => onPage(page - 1)}>
        Previous
      </Button>
      <Button disabled={end >= total} onClick={() => onPage(page + 1)}>
        Next
      </Button>
    </div>
  );
}
