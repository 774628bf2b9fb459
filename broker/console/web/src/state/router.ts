// Routing by URL fragment, which works under any path prefix. Browsers do not resolve "." and ".."
// in a fragment, so every name can be a segment.

import { decodeName, encodeName } from "~/lib/names";
import { Store, useStore } from "./store";

type Parameters = Record<string, string | undefined>;

function parse() {
  const [path = "", query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path, segments: path.split("/").map(decodeName), query: new URLSearchParams(query) };
}

export const route = new Store(parse());

/** Counts followed links and history steps. As a key, it resets a form that mirrors the URL. */
export const visitCount = new Store(0);

addEventListener("hashchange", () => {
  route.set(parse());
  visitCount.set(visitCount.value + 1);
});

/** The URL of a view. It keeps the selected vhost and time range unless `parameters` changes them. */
export function href(segments: string[], parameters: Parameters = {}): string {
  const query = new URLSearchParams();
  const current = route.value.query;
  const all = { vhost: current.get("vhost"), range: current.get("range"), ...parameters };
  for (const [name, value] of Object.entries(all)) {
    if (value) query.set(name, value);
  }
  return `#/${segments.map(encodeName).join("/")}${query.size ? `?${query}` : ""}`;
}

/** The URL of the current view with some parameters changed. */
export function hrefWith(changes: Parameters): string {
  const { segments, query } = route.value;
  return href(segments, { ...Object.fromEntries(query), ...changes });
}

/** Leaves the page of an object that was just deleted. */
export function returnToList(list: string): void {
  if (route.value.path.startsWith(`${list}/`)) navigate(href([list]));
}

export function navigate(url: string): void {
  history.pushState(null, "", url);
  route.set(parse());
}

/** Changes parameters of the current view without adding a history entry. */
export function setParameters(changes: Parameters): void {
  history.replaceState(null, "", hrefWith(changes));
  route.set(parse());
}

export function useParameter(name: string, fallback = ""): string {
  return useStore(route).query.get(name) ?? fallback;
}
