import { useLayoutEffect, useRef } from "preact/hooks";
import { staleQueries } from "~/api/useQuery";
import { route } from "~/state/router";
import { useStore } from "~/state/store";
import { CurrentPage } from "./CurrentPage";
import { FreshnessBanner } from "./FreshnessBanner";
import { Overlays } from "./Overlays";
import { Sidebar } from "./Sidebar";
import { TopBar } from "./TopBar";

/** The frame around every page. */
export function Shell() {
  const { path } = useStore(route);
  const isStale = useStore(staleQueries).length > 0;
  const main = useRef<HTMLElement>(null);
  const previousPath = useRef(path);

  // Keyboard and screen reader users continue at the top of a new page.
  useLayoutEffect(() => {
    if (previousPath.current === path) return;
    previousPath.current = path;
    main.current?.focus();
    scrollTo(0, 0);
  }, [path]);

  return (
    <div class="shell">
      <button type="button" class="button skip-link" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <Sidebar />
      <div>
        <header class="top">
          <TopBar />
          <FreshnessBanner />
        </header>
        <main ref={main} tabIndex={-1} class={isStale ? "content stale" : "content"}>
          <CurrentPage key={path} />
        </main>
      </div>
      <Overlays />
    </div>
  );
}
