import { LogOutIcon, MoonIcon, SunIcon } from "lucide-preact";
import { resource } from "~/api/client";
import { useQuery } from "~/api/useQuery";
import { Button } from "~/components/Button";
import { Name } from "~/components/Name";
import { closeDialog } from "~/state/overlays";
import { theme } from "~/state/preferences";
import { href, route } from "~/state/router";
import { logOut, session } from "~/state/session";
import { useStore } from "~/state/store";
import { mayOpen, NAVIGATION } from "./sections";

export function Sidebar() {
  const [current] = useStore(route).segments;
  const otherTheme = useStore(theme) === "dark" ? "light" : "dark";
  const { data } = useQuery(resource("/api/overview").with({ columns: "cluster_name" }), {
    live: false,
  });
  const groups = Object.entries(NAVIGATION).filter(([, sections]) => sections.some(mayOpen));
  return (
    <nav class="sidebar" aria-label="Main">
      <div class="sidebar-content">
        <div class="brand">
          <img src="icon.svg" alt="" width="28" height="28" />
          <div class="grow">
            <strong>Warren</strong>
            <div class="muted small">
              <Name>{data?.cluster_name ?? ""}</Name>
            </div>
          </div>
        </div>
        {groups.map(([heading, sections]) => (
          <div key={heading}>
            {heading && <div class="nav-heading">{heading}</div>}
            <ul>
              {sections.filter(mayOpen).map(({ path, label, icon: Icon }) => (
                <li key={path}>
                  <a
                    href={href([path])}
                    aria-current={path === current ? "page" : undefined}
                    onClick={closeDialog}
                  >
                    <Icon />
                    {label}
                  </a>
                </li>
              ))}
            </ul>
          </div>
        ))}
        <div class="account">
          <a class="grow" href={href(["account"])} title="Your account">
            <Name>{session.value?.user?.name ?? ""}</Name>
          </a>
          <Button
            icon={otherTheme === "dark" ? MoonIcon : SunIcon}
            iconOnly
            onClick={() => theme.set(otherTheme)}
          >{`Use the ${otherTheme} theme`}</Button>
          <Button icon={LogOutIcon} iconOnly onClick={logOut}>
            Log out
          </Button>
        </div>
      </div>
    </nav>
  );
}
