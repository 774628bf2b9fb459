// The open dialog and the latest confirmation. Both live outside the page, so a refresh of the
// page's data cannot reset a form.

import type { VNode } from "preact";
import { Store } from "./store";

const TOAST_MILLIS = 6000;

export const activeDialog = new Store<VNode | undefined>(undefined);
export const openDialog = (dialog: VNode) => activeDialog.set(dialog);
export const closeDialog = () => activeDialog.set(undefined);
addEventListener("hashchange", closeDialog);

export const activeToast = new Store<{ text: string; tone: "good" | "danger" } | undefined>(
  undefined,
);
let timer: number | undefined;

export function toast(text: string, tone: "good" | "danger" = "good"): void {
  activeToast.set({ text, tone });
  clearTimeout(timer);
  timer = setTimeout(() => activeToast.set(undefined), TOAST_MILLIS);
}
