import { MenuIcon, RefreshCwIcon, SearchIcon } from "lucide-preact";
import { useLayoutEffect } from "preact/hooks";
import { resource } from "~/api/client";
import { itemsOf } from "~/api/types";
import { refreshAll, useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Dialog } from "~/components/Dialog";
import { Select } from "~/components/forms/Select";
import { activeDialog, openDialog } from "~/state/overlays";
import { REFRESH_OPTIONS, refreshSeconds } from "~/state/preferences";
import { setParameters } from "~/state/router";
import { useStore } from "~/state/store";
import { useVhost, vhostNames } from "~/state/vhosts";
import { HealthBadge } from "./HealthBadge";
import { SearchDialog } from "./SearchDialog";
import { Sidebar } from "./Sidebar";

const openSearch = () => openDialog(<SearchDialog />);
const openMenu = () =>
  openDialog(
    <Dialog title="Menu">
      <Sidebar />
    </Dialog>,
  );

function onShortcut(event: KeyboardEvent): void {
  if (event.key !== "k" || !(event.ctrlKey || event.metaKey) || activeDialog.value) return;
  event.preventDefault();
  openSearch();
}

export function TopBar() {
  const vhost = useVhost();
  const names = useStore(vhostNames);
  const { data } = useQuery(
    resource("/api/vhosts").with({ columns: "name", disable_stats: true }),
    { live: false },
  );
  useLayoutEffect(() => vhostNames.set(itemsOf(data).map(({ name }) => name)), [data]);
  useLayoutEffect(() => {
    addEventListener("keydown", onShortcut);
    return () => removeEventListener("keydown", onShortcut);
  }, []);
  return (
    <div class="topbar">
      <button
        type="button"
        class="button icon-only menu-button"
        aria-label="Menu"
        onClick={openMenu}
      >
        <MenuIcon />
      </button>
      <button type="button" class="button search-button" title="Search" onClick={openSearch}>
        <SearchIcon />
        <span class="wide-only">Search everything</span>
        <kbd class="wide-only">Ctrl K</kbd>
      </button>
      <HealthBadge />
      <Select
        aria-label="Vhost filter"
        value={vhost}
        options={[["", "All vhosts"], ...new Set([...names, vhost].filter(Boolean))]}
        onChange={(next) => setParameters({ vhost: next, page: "" })}
      />
      <Select
        aria-label="Refresh interval"
        value={useStore(refreshSeconds)}
        options={REFRESH_OPTIONS}
        onChange={(next) => refreshSeconds.set(next)}
      />
      <Button icon={RefreshCwIcon} iconOnly onClick={refreshAll}>
        Refresh now
      </Button>
    </div>
  );
}
