import { type ProblemObject, useProblemsOf } from "~/state/health";
import { ProblemItems } from "./ProblemItems";

/** The problems of one object, for the top of its page. */
export function ObjectProblems(object: ProblemObject) {
  const items = useProblemsOf(object);
  if (items.length === 0) return null;
  return (
    <section class="card" aria-label="Problems">
      <h2 class="visually-hidden">Problems</h2>
      <ProblemItems items={items} linked={false} />
    </section>
  );
}
