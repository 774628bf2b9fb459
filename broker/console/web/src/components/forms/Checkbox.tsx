import type { FieldProps } from "./Field";

interface Props extends FieldProps {
  value?: string;
  initial?: boolean;
  onChange?(checked: boolean): void;
}

export function Checkbox({ label, name, hint, value = "on", initial, onChange }: Props) {
  return (
    <label class="checkbox">
      <input
        type="checkbox"
        name={name}
        value={value}
        defaultChecked={initial}
        onChange={(event) => onChange?.(event.currentTarget.checked)}
      />
      <span>
        {label} {hint && <span class="muted small">· {hint}</span>}
      </span>
    </label>
  );
}
