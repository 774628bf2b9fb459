import { useState } from "preact/hooks";
import type { Schema } from "~/api/types";
import type { Query } from "~/api/useQuery";
import { Badges } from "~/components/Badge";
import { Button } from "~/components/Button";
import { Card } from "~/components/Card";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { Notice, TONE_ICONS } from "~/components/Notice";
import { isObjectKind, objectHref } from "~/components/ObjectLink";
import { Prose } from "~/components/Prose";
import { keyOf } from "~/lib/fields";
import { formatClock, plural, printable } from "~/lib/format";
import { href } from "~/state/router";
import { hasRole } from "~/state/session";

const SHOWN_AT_FIRST = 4;
/** Problems whose next step is to find the queues that fill the disk. */
const DISK_SPACE_KINDS = ["publishes-blocked", "disk-full", "disk-filling"];

function targetOf({ kind, object, vhost, name }: Schema["Problem"]): [label: string, url?: string] {
  if (DISK_SPACE_KINDS.includes(kind))
    return [
      "Largest queues",
      href(["queues"], { sort: "message_bytes", order: "desc", vhost: "" }),
    ];
  if (name && isObjectKind(object))
    return [`Open ${object}`, objectHref({ kind: object, vhost, name })];
  if (object === "backup") return ["Open backups", href(["backups"])];
  return ["Open cluster", hasRole("monitoring") ? href(["nodes"]) : undefined];
}

function ProblemItem({ problem }: { problem: Schema["Problem"] }) {
  const tone = problem.severity === "critical" ? "danger" : "warning";
  const Icon = TONE_ICONS[tone];
  const [label, url] = targetOf(problem);
  return (
    <li class={`problem ${tone}`}>
      <Icon role="img" aria-label={problem.severity} />
      <div>
        <h3>
          {problem.title}
          {problem.name && (
            <>
              : <Name>{problem.name}</Name>
            </>
          )}{" "}
          <Badges labels={[problem.vhost !== "/" && problem.vhost]} />
        </h3>
        <p class="muted">{printable(problem.cause, 2000)}</p>
      </div>
      <p>
        <span class="muted">Next step:</span> <Prose text={problem.next_step} />
      </p>
      {url && (
        <a class="button" href={url}>
          {label}
        </a>
      )}
    </li>
  );
}

/** Answers "is anything wrong?". It never reports health from stale data. */
export function ProblemList({ query }: { query: Query<Schema["Problems"]> }) {
  const [expanded, setExpanded] = useState(false);
  const checked = hasRole("monitoring")
    ? "queues, publishers, nodes, replicas and disks"
    : "the queues in your vhosts";
  return (
    <Loaded query={query}>
      {({ items, omitted }) => {
        if (items.length === 0) {
          return query.error || query.slow ? (
            <Notice tone="warning">
              <strong>Health is unknown.</strong> The latest check did not finish.
            </Notice>
          ) : (
            <Notice tone="good">
              <strong>No problems found.</strong> Warren checked {checked} at{" "}
              {formatClock(query.loadedAt ?? 0)}.
            </Notice>
          );
        }
        // Critical problems come first. Those of nodes and shards explain the rest, so they always show.
        const shown = Math.max(
          SHOWN_AT_FIRST,
          items.filter((it) => it.severity === "critical" && it.object !== "queue").length,
        );
        const toggle = items.length > shown && (
          <Button onClick={() => setExpanded(!expanded)}>
            {expanded ? "Show fewer" : "Show all"}
          </Button>
        );
        return (
          <Card title={`${plural(items.length + omitted, "problem")} found`} actions={toggle}>
            <ul>
              {items.slice(0, expanded ? undefined : shown).map((it) => (
                <ProblemItem key={keyOf(it.kind, it.vhost, it.name)} problem={it} />
              ))}
            </ul>
            {expanded && omitted > 0 && (
              <p class="card-footer">Not listed: {plural(omitted, "similar problem")}.</p>
            )}
          </Card>
        );
      }}
    </Loaded>
  );
}
