// Preferences that the browser remembers.

import { Store } from "./store";

function remembered(name: string, fallback: string, allowed: string[]): Store<string> {
  const key = `warren.${name}`;
  const store = new Store(fallback);
  try {
    store.set(allowed.find((value) => value === localStorage.getItem(key)) ?? fallback);
    store.subscribe(() => localStorage.setItem(key, store.value));
  } catch {
    // If the browser blocks storage, the preference lasts until the page is closed.
  }
  return store;
}

export const REFRESH_OPTIONS: [seconds: string, label: string][] = [
  ["2", "Every 2 s"],
  ["5", "Every 5 s"],
  ["30", "Every 30 s"],
  ["0", "Paused"],
];

export const refreshSeconds = remembered(
  "refresh",
  "5",
  REFRESH_OPTIONS.map(([seconds]) => seconds),
);

const systemTheme = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
export const theme = remembered("theme", systemTheme, ["light", "dark"]);
