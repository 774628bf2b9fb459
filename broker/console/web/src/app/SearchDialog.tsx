import { useId, useState } from "preact/hooks";
import { resource } from "~/api/client";
import type { Schema } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { Badge } from "~/components/Badge";
import { Dialog } from "~/components/Dialog";
import { Loaded } from "~/components/Loaded";
import { Name } from "~/components/Name";
import { isObjectKind, objectHref } from "~/components/ObjectLink";
import { plural, printable } from "~/lib/format";
import { closeDialog } from "~/state/overlays";
import { href, navigate } from "~/state/router";
import { useDebounced } from "~/state/useDebounced";
import { ALL_SECTIONS, mayOpen } from "./sections";

interface Hit {
  kind: string;
  name: string;
  detail?: string | null;
  url: string;
}

function pagesMatching(text: string): Hit[] {
  return ALL_SECTIONS.filter(
    (section) => mayOpen(section) && section.label.toLowerCase().includes(text.toLowerCase()),
  ).map(({ label, path }) => ({ kind: "page", name: label, url: href([path]) }));
}

function toHit({ kind, name, vhost, detail }: Schema["SearchResult"]): Hit {
  const url = isObjectKind(kind) ? objectHref({ kind, name, vhost }) : undefined;
  // A user who may not open a vhost's page gets the queues of that vhost.
  return {
    kind,
    name,
    detail: [detail, vhost].filter(Boolean).join(" · "),
    url: url ?? href(["queues"], { vhost: vhost ?? name }),
  };
}

function reveal(element: HTMLElement | null): void {
  element?.scrollIntoView({ block: "nearest" });
}

/** One search over pages and all objects. */
export function SearchDialog() {
  const [text, setText] = useState("");
  const [position, setPosition] = useState(0);
  const q = useDebounced(text);
  const id = useId();
  const query = useQuery(q !== "" && resource("/api/search").with({ q, limit: 6 }), {
    live: false,
  });
  const hits = [...pagesMatching(text), ...(query.data?.items ?? []).map(toHit)];
  const active = Math.min(position, hits.length - 1);

  function onKeyDown(event: KeyboardEvent) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const hit = hits[active];
    if (!hit || !(step || event.key === "Enter")) return;
    event.preventDefault();
    if (step) {
      setPosition((active + step + hits.length) % hits.length);
    } else {
      closeDialog();
      navigate(hit.url);
    }
  }

  return (
    <Dialog title="Search">
      <div class="stack tight padded">
        <input
          role="combobox"
          aria-label="Search text"
          aria-expanded={hits.length > 0}
          aria-controls={id}
          aria-activedescendant={active < 0 ? undefined : `${id}-${active}`}
          placeholder="Queues, exchanges, connections, users, policies, nodes…"
          maxLength={255}
          value={text}
          onKeyDown={onKeyDown}
          onInput={(event) => {
            setText(event.currentTarget.value);
            setPosition(0);
          }}
        />
        <div id={id} role="listbox" aria-label="Results" hidden={hits.length === 0}>
          {hits.map((hit, index) => (
            <a
              key={hit.url}
              id={`${id}-${index}`}
              ref={index === active ? reveal : undefined}
              class="search-result"
              role="option"
              aria-selected={index === active}
              tabIndex={-1}
              href={hit.url}
              onClick={closeDialog}
            >
              <span class="grow">
                <Name>{hit.name}</Name>
              </span>
              <span class="muted small">{printable(hit.detail ?? "", 40)}</span>
              <Badge>{hit.kind.replace("_", " ")}</Badge>
            </a>
          ))}
        </div>
        {q && (
          <Loaded query={query}>
            {({ items, total }) => (
              <p class="muted small" role="status">
                {total === 0
                  ? "No object matches."
                  : `Showing ${items.length} of ${plural(total, "object")}.`}
              </p>
            )}
          </Loaded>
        )}
      </div>
    </Dialog>
  );
}
