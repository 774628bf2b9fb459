import { ChevronLeftIcon } from "lucide-preact";
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import { printable } from "~/lib/format";
import { href } from "~/state/router";
import { Name } from "./Name";

interface Props {
  title: string;
  description?: ComponentChildren;
  parent?: [label: string, path: string];
  badges?: ComponentChildren;
  actions?: ComponentChildren;
  children: ComponentChildren;
}

export function Page({ title, description, parent, badges, actions, children }: Props) {
  useEffect(() => {
    document.title = `${printable(title, 80)} · Warren`;
  }, [title]);
  return (
    <div class="stack">
      <div class="row spread">
        <div>
          {parent && (
            <a class="breadcrumb" href={href([parent[1]])}>
              <ChevronLeftIcon />
              {parent[0]}
            </a>
          )}
          <div class="row">
            <h1>
              <Name>{title}</Name>
            </h1>
            {badges}
          </div>
          {description && <p class="muted">{description}</p>}
        </div>
        <div class="row">{actions}</div>
      </div>
      {children}
    </div>
  );
}
