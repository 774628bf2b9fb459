import { useState } from "preact/hooks";
import { errorText } from "~/api/transport";
import { Notice } from "~/components/Notice";
import { FormValues } from "./FormValues";

/** Runs a form's action once at a time. After a failure the form keeps its input and shows the cause. */
export function useSubmit(action: (form: FormValues) => unknown) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState("");
  async function onSubmit(event: Event & { currentTarget: HTMLFormElement }) {
    event.preventDefault();
    if (busy) return;
    setBusy(true);
    setError("");
    try {
      await action(new FormValues(event.currentTarget));
    } catch (cause) {
      setError(errorText(cause));
    }
    setBusy(false);
  }
  const failure = error && (
    <div ref={reveal}>
      <Notice tone="danger" role="alert">
        {error}
      </Notice>
    </div>
  );
  return { busy, failure, onSubmit };
}

function reveal(element: HTMLElement | null): void {
  element?.scrollIntoView({ block: "nearest" });
}
