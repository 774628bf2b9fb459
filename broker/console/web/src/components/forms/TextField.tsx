import { useId } from "preact/hooks";
import { Field, type FieldProps } from "./Field";

interface Props extends FieldProps {
  initial?: string | number;
  type?: "text" | "password" | "number" | "datetime-local";
  required?: boolean;
  readOnly?: boolean;
  min?: number;
  max?: number;
  autoComplete?: string;
  suggestions?: string[];
  onInput?(value: string): void;
}

export function TextField({
  label,
  name,
  hint,
  initial = "",
  suggestions,
  onInput,
  ...input
}: Props) {
  const list = useId();
  return (
    <Field label={label} name={name} hint={hint}>
      {(attributes) => (
        <>
          <input
            autoComplete="off"
            autoCapitalize="off"
            spellcheck={false}
            {...attributes}
            {...input}
            defaultValue={String(initial)}
            list={suggestions && list}
            onInput={(event) => onInput?.(event.currentTarget.value)}
          />
          {suggestions && (
            <datalist id={list}>
              {suggestions.map((value) => (
                <option key={value} value={value} />
              ))}
            </datalist>
          )}
        </>
      )}
    </Field>
  );
}
