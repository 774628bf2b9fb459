import { XIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef } from "preact/hooks";
import { closeDialog } from "~/state/overlays";
import { Button } from "./Button";

interface Props {
  title: string;
  wide?: boolean;
  onClose?: () => void;
  children: ComponentChildren;
}

/** A modal dialog. The native element traps the focus, closes on Escape and restores the focus. */
export function Dialog({ title, wide, onClose = closeDialog, children }: Props) {
  const ref = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const element = ref.current;
    element?.showModal();
    element?.querySelector<HTMLElement>("input:not([readonly], [type=hidden]), textarea")?.focus();
    return () => element?.close();
  }, []);
  return (
    <dialog ref={ref} class={wide ? "wide" : undefined} aria-label={title} onCancel={onClose}>
      <div class="card-header row">
        <h2 class="grow">{title}</h2>
        <Button icon={XIcon} iconOnly onClick={onClose}>
          Close dialog
        </Button>
      </div>
      {children}
    </dialog>
  );
}
