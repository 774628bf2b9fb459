import { useState } from "preact/hooks";
import { Field, type FieldProps } from "./Field";
import { optionPair, Select, type SelectOption } from "./Select";

interface Props extends FieldProps {
  options: readonly SelectOption[];
  initial?: string;
  required?: boolean;
  onChange?(value: string): void;
}

export function SelectField({ options, initial, required, onChange, ...field }: Props) {
  const [chosen, setChosen] = useState<string>();
  const value = chosen ?? initial ?? optionPair(options[0] ?? "")[0];
  function choose(next: string) {
    setChosen(next);
    onChange?.(next);
  }
  return (
    <Field {...field}>
      {(attributes) => (
        <Select
          {...attributes}
          required={required}
          options={options}
          value={value}
          onChange={choose}
        />
      )}
    </Field>
  );
}
