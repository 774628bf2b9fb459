import { useLayoutEffect } from "preact/hooks";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { type Query, useQuery } from "~/api/useQuery";
import type { Tone } from "~/components/Badge";
import { TONE_ICONS } from "~/components/Notice";
import { plural } from "~/lib/format";
import { health } from "~/state/health";
import { href } from "~/state/router";

/** It never reports health from stale data. */
function summarise({ data, error, slow }: Query<Schema["Problems"]>): [Tone, string, number?] {
  if (error || slow) return ["neutral", "Health unknown"];
  if (!data) return ["neutral", "Checking…"];
  const count = data.items.length + data.omitted;
  if (data.status === "critical") return ["danger", plural(count, "problem"), count];
  if (data.status === "warning") return ["warning", plural(count, "warning"), count];
  return data.status === "changing" ? ["accent", "Changing"] : ["good", "Healthy"];
}

/** Shows the cluster's health on every page, and loads the problems for the pages. */
export function HealthBadge() {
  const query = useQuery(resource("/api/problems"));
  const { data, error, slow, loadedAt } = query;
  useLayoutEffect(() => health.set({ data, error, slow, loadedAt }), [data, error, slow, loadedAt]);
  // The next user must not see the problems of this one.
  useLayoutEffect(() => () => health.set({}), []);
  const [tone, label, count] = summarise(query);
  const Icon = TONE_ICONS[tone];
  return (
    <a class={`health-badge ${tone}`} href={href(["problems"])} aria-label={`Status: ${label}`}>
      <Icon />
      <span class="wide-only">{label}</span>
      {count && <span class="narrow-only">{count}</span>}
    </a>
  );
}
