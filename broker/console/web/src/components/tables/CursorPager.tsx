import { Button } from "~/components/Button";
import { hrefWith, navigate, useParameter } from "~/state/router";

/** Pages forward by a cursor in the URL. The browser's Back button returns to the previous page. */
export function CursorPager({
  parameter,
  next,
}: {
  parameter: string;
  next?: string | number | null;
}) {
  const cursor = useParameter(parameter);
  if (!cursor && next == null) return null;
  const goTo = (value: string) => navigate(hrefWith({ [parameter]: value }));
  return (
    <div class="card-footer row">
      <span class="grow">{next != null && "More entries follow."}</span>
      <Button disabled={!cursor} onClick={() => goTo("")}>
        First
      </Button>
      <Button disabled={next == null} onClick={() => goTo(String(next))}>
        Next
      </Button>
    </div>
  );
}
