import type { VNode } from "preact";
import { href, route, useParameter } from "~/state/router";

const slug = (label: string) => label.toLowerCase().replaceAll(" ", "-");

/** Sections of a page, by label. Each has its own URL, and sections without content are omitted. */
export function Tabs({ tabs }: { tabs: Record<string, VNode | false | undefined> }) {
  const wanted = useParameter("tab");
  const labels = Object.keys(tabs).filter((label) => tabs[label]);
  const current = labels.find((label) => slug(label) === wanted) ?? labels[0] ?? "";
  return (
    <>
      <nav class="tabs" aria-label="Sections">
        {labels.map((label) => (
          <a
            key={label}
            href={href(route.value.segments, { tab: slug(label) })}
            aria-current={label === current ? "page" : undefined}
          >
            {label}
          </a>
        ))}
      </nav>
      <div class="stack" key={current}>
        {tabs[current]}
      </div>
    </>
  );
}
