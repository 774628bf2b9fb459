import { staleQueries } from "~/api/useQuery";
import { Notice } from "~/components/Notice";
import { formatClock } from "~/lib/format";
import { refreshSeconds } from "~/state/preferences";
import { useStore } from "~/state/store";

/** Tells the user when the figures on the page are not current. */
export function FreshnessBanner() {
  const stale = useStore(staleQueries);
  const paused = useStore(refreshSeconds) === "0";
  if (stale.length === 0)
    return paused ? <Notice role="status">Live updates are paused.</Notice> : null;
  const oldest = Math.min(...stale.map((query) => query.loadedAt ?? 0));
  const cause =
    stale.find((query) => query.error)?.error?.message ?? "The node is slow to respond.";
  return (
    <Notice tone="warning" role="status">
      <strong>Showing stale data from {formatClock(oldest)}.</strong> {cause}
    </Notice>
  );
}
