import { useState } from "preact/hooks";
import { errorText } from "~/api/transport";
import { refreshAll } from "~/api/useQuery";
import { openDialog, toast } from "~/state/overlays";
import { Button } from "./Button";
import { Dialog } from "./Dialog";
import { Notice } from "./Notice";

interface Props {
  children: string;
  primary?: boolean;
  /** Returns the confirmation to show. */
  run(): Promise<string>;
}

/** Runs a harmless action that needs neither input nor confirmation. */
export function ActionButton({ children, primary, run }: Props) {
  const [busy, setBusy] = useState(false);
  async function onClick() {
    if (busy) return;
    setBusy(true);
    try {
      toast(await run());
    } catch (cause) {
      openDialog(
        <Dialog title={`“${children}” failed`}>
          <div class="padded">
            <Notice tone="danger" role="alert">
              {errorText(cause)}
            </Notice>
          </div>
        </Dialog>,
      );
    }
    setBusy(false);
    refreshAll();
  }
  return (
    <Button primary={primary} onClick={onClick}>
      {busy ? "Working…" : children}
    </Button>
  );
}
