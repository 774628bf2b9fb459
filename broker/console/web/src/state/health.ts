// The cluster's problems. The badge in the top bar keeps them current for all pages.

import type { Schema } from "~/api/types";
import type { Query } from "~/api/useQuery";
import { Store, useStore } from "./store";

export type Problem = Schema["Problem"];

export const health = new Store<Query<Schema["Problems"]>>({});

export interface ProblemObject {
  object: Problem["object"];
  vhost?: string;
  /** The cluster has no name. */
  name?: string;
}

/** The problems of one object that are not muted, the most urgent first. */
export function useProblemsOf({ object, vhost, name }: ProblemObject): Problem[] {
  const all = useStore(health).data?.items ?? [];
  return all.filter(
    (it) =>
      it.object === object && (it.name ?? undefined) === name && (it.vhost ?? undefined) === vhost,
  );
}

export const toneOf = ({ severity }: Pick<Problem, "severity">) =>
  severity === "critical" ? "danger" : severity === "warning" ? "warning" : "accent";
