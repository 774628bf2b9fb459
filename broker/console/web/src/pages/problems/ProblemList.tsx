import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { Notice } from "~/components/Notice";
import { formatClock, formatCount, plural } from "~/lib/format";
import { health, type Problem } from "~/state/health";
import { href } from "~/state/router";
import { hasRole } from "~/state/session";
import { useStore } from "~/state/store";
import { ProblemItems } from "./ProblemItems";

const SHOWN_IN_BRIEF = 4;

const isCause = ({ object, severity, impact }: Problem) =>
  object !== "queue" && (severity === "critical" || impact === "reduced_redundancy");

/** Answers "is anything wrong?". It never reports health from stale data. */
export function ProblemList({ brief }: { brief?: boolean }) {
  const query = useStore(health);
  const checked = hasRole("monitoring")
    ? "queues, publishers, links, nodes, replicas and disks"
    : "the queues in your vhosts";
  return (
    <Loaded query={query}>
      {({ items, omitted, changes, muted }) => {
        // Faults of nodes and shards explain the rest, so they come first and always show.
        const causes = items.filter(isCause);
        const all = [...causes, ...items.filter((it) => !isCause(it))];
        const shown = brief ? all.slice(0, Math.max(SHOWN_IN_BRIEF, causes.length)) : all;
        const mutedLink = brief && muted.length > 0 && (
          <a href={href(["problems"])}>{formatCount(muted.length)} muted</a>
        );
        const actions = (
          <>
            {mutedLink}
            {shown.length < items.length && (
              <a class="button" href={href(["problems"])}>
                Show all
              </a>
            )}
          </>
        );
        const verdict =
          query.error || query.slow ? (
            <Notice tone="warning">
              <strong>Health is unknown.</strong> The latest check did not finish.
            </Notice>
          ) : (
            <Notice tone="good">
              <strong>No {muted.length > 0 && "unmuted "}problems found.</strong> Warren checked{" "}
              {checked} at {formatClock(query.loadedAt ?? 0)}. {mutedLink}
            </Notice>
          );
        return (
          <>
            {items.length === 0 ? (
              verdict
            ) : (
              <Card title={`${plural(items.length + omitted, "problem")} found`} actions={actions}>
                <ProblemItems items={shown} />
                {!brief && omitted > 0 && (
                  <p class="card-footer">Not listed: {plural(omitted, "similar problem")}.</p>
                )}
              </Card>
            )}
            {changes.length > 0 && (
              <Card title="Planned changes">
                <ProblemItems items={brief ? changes.slice(0, SHOWN_IN_BRIEF) : changes} />
              </Card>
            )}
          </>
        );
      }}
    </Loaded>
  );
}
