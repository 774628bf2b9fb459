import { printable } from "~/lib/format";

export type SelectOption = string | readonly [value: string, label: string];

export const optionPair = (option: SelectOption) =>
  typeof option === "string" ? ([option, option] as const) : option;

interface Props {
  options: readonly SelectOption[];
  value: string;
  onChange(value: string): void;
  id?: string;
  name?: string;
  required?: boolean;
  "aria-label"?: string;
}

export function Select({ options, onChange, ...attributes }: Props) {
  return (
    <select {...attributes} onChange={(event) => onChange(event.currentTarget.value)}>
      {options.map(optionPair).map(([value, label]) => (
        <option key={value} value={value}>
          {printable(label, 80)}
        </option>
      ))}
    </select>
  );
}
