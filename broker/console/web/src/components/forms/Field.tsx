import type { VNode } from "preact";
import { useId } from "preact/hooks";

export interface FieldProps {
  label: string;
  name: string;
  hint?: string;
}

interface Props extends FieldProps {
  children(attributes: { id: string; name: string; "aria-describedby"?: string }): VNode;
}

/** Connects a form control to its label and hint. */
export function Field({ label, name, hint, children }: Props) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      {children({ id, name, "aria-describedby": hint && `${id}-hint` })}
      {hint && (
        <p id={`${id}-hint`} class="muted small">
          {hint}
        </p>
      )}
    </div>
  );
}
