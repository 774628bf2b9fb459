import { setParameters, useParameter } from "~/state/router";

/** Edits the `filter` parameter of the current URL. */
export function FilterInput({ label }: { label: string }) {
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      maxLength={500}
      value={useParameter("filter")}
      onInput={(event) => setParameters({ filter: event.currentTarget.value, page: "" })}
    />
  );
}
