import { Notice } from "~/components/Notice";
import { activeDialog, activeToast } from "~/state/overlays";
import { useStore } from "~/state/store";

export function Overlays() {
  const message = useStore(activeToast);
  return (
    <>
      {useStore(activeDialog)}
      <div class="toasts" role="status">
        {message && <Notice tone={message.tone}>{message.text}</Notice>}
      </div>
    </>
  );
}
