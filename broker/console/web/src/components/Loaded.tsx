import { LockIcon, SearchXIcon, TriangleAlertIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import type { ApiError } from "~/api/transport";
import { type Query, refreshAll } from "~/api/useQuery";
import { Button } from "./Button";
import { Empty } from "./Empty";

interface Props<T> {
  query: Query<T>;
  children: (data: T) => ComponentChildren;
}

/** Shows the data of a query, or its loading or error state. */
export function Loaded<T>({ query: { data, error, slow }, children }: Props<T>) {
  if (data !== undefined) return <>{children(data)}</>;
  if (error)
    return (
      <div role="alert">
        <Failure error={error} />
      </div>
    );
  return (
    <div class="skeleton" role="status">
      <span class={slow ? "muted" : "visually-hidden"}>
        {slow ? "The node is slow to respond. Still waiting…" : "Loading…"}
      </span>
      <div />
      <div />
      <div />
    </div>
  );
}

function Failure({ error }: { error: ApiError }) {
  switch (error.status) {
    case 403:
      return (
        <Empty icon={LockIcon} title="Permission required">
          {error.message}
        </Empty>
      );
    case 404:
      return (
        <Empty icon={SearchXIcon} title="Not found">
          The object does not exist, or you have no access to its vhost.
        </Empty>
      );
    default:
      return (
        <Empty
          icon={TriangleAlertIcon}
          title="Could not load the data"
          action={<Button onClick={refreshAll}>Try again</Button>}
        >
          {error.message}
        </Empty>
      );
  }
}
