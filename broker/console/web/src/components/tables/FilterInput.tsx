import { setParameters, useParameter } from "~/state/router";

interface Props {
  label: string;
  placeholder?: string;
  parameter?: string;
}

/** Edits a parameter of the current URL, and returns to the first page. */
export function FilterInput({ label, placeholder = label, parameter = "filter" }: Props) {
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={placeholder}
      maxLength={500}
      autoCapitalize="off"
      value={useParameter(parameter)}
      onInput={(event) => setParameters({ [parameter]: event.currentTarget.value, page: "" })}
    />
  );
}
