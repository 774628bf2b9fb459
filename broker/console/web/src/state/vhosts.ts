import { useParameter } from "./router";
import { Store, useStore } from "./store";

/** The vhost that the top bar selects, or "" for all vhosts. */
export const useVhost = () => useParameter("vhost");

/** The vhosts that the user can see. The top bar keeps the list current. */
export const vhostNames = new Store<string[]>([]);

/** The vhost that a form proposes. */
export function useDefaultVhost(): string {
  const names = useStore(vhostNames);
  return useVhost() || (names.includes("/") ? "/" : (names[0] ?? ""));
}
