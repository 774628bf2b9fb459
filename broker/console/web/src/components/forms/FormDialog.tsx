import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import { errorText } from "~/api/transport";
import { refreshAll } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Dialog } from "~/components/Dialog";
import { Notice } from "~/components/Notice";
import { activeDialog, closeDialog, toast } from "~/state/overlays";
import type { FormValues } from "./FormValues";
import { TextField } from "./TextField";
import { useSubmit } from "./useSubmit";

interface Props {
  title: string;
  /** The label of the submit button. */
  action: string;
  /** States what will be lost, and marks the action as destructive. */
  loss?: ComponentChildren;
  /** Text that the user must type to confirm. */
  confirmText?: string;
  /** A loss that the user must accept. The box is cleared if this text changes. */
  consent?: string;
  wide?: boolean;
  disabled?: boolean;
  /** Leaves the refresh of the page's data to the caller. */
  skipRefresh?: boolean;
  /** Returns a confirmation to close the dialog, or nothing to keep it open. */
  onSubmit(form: FormValues): Promise<string | undefined>;
  children?: ComponentChildren;
}

const SLOW_MILLIS = 8000;

function SlowNotice() {
  const [isSlow, setSlow] = useState(false);
  useEffect(() => {
    const timer = setTimeout(() => setSlow(true), SLOW_MILLIS);
    return () => clearTimeout(timer);
  }, []);
  return isSlow ? (
    <Notice tone="warning" role="status">
      This has not finished yet. If it makes no progress, check the overview for problems. A request
      that was already sent can take effect after you close this dialog.
    </Notice>
  ) : null;
}

export function FormDialog({ title, action, loss, confirmText, children, ...props }: Props) {
  const [typed, setTyped] = useState("");
  const { busy, failure, onSubmit } = useSubmit(async (form) => {
    const dialog = activeDialog.value;
    try {
      const confirmation = await props.onSubmit(form);
      if (!confirmation) return;
      if (activeDialog.value === dialog) closeDialog();
      toast(confirmation);
    } catch (cause) {
      // The user may have closed the dialog while the request was running.
      if (activeDialog.value !== dialog) toast(`${title} failed. ${errorText(cause)}`, "danger");
      throw cause;
    } finally {
      if (!props.skipRefresh) refreshAll();
    }
  });
  const unconfirmed = confirmText !== undefined && typed !== confirmText;
  return (
    <Dialog title={title} wide={props.wide}>
      <form onSubmit={onSubmit}>
        <div class="stack padded">
          {loss && <Notice tone="danger">{loss}</Notice>}
          {children}
          {confirmText && (
            <TextField
              name="confirmation"
              label={`Type “${confirmText}” to confirm`}
              onInput={setTyped}
            />
          )}
          {busy && <SlowNotice />}
          {failure}
        </div>
        <div class="dialog-footer row">
          {props.consent && (
            <label key={props.consent} class="checkbox consent">
              <input type="checkbox" required /> I accept this loss
            </label>
          )}
          <Button onClick={closeDialog}>{busy ? "Close" : "Cancel"}</Button>
          <Button submit primary danger={Boolean(loss)} disabled={unconfirmed || props.disabled}>
            {busy ? "Working…" : action}
          </Button>
        </div>
      </form>
    </Dialog>
  );
}
