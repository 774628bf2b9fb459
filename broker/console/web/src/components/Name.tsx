import { printable } from "~/lib/format";

/** Text that a client chose. It is shortened, and cannot change the direction of nearby text. */
export function Name({ children }: { children: string }) {
  const text = printable(children);
  return (
    <bdi class="name" title={text.length > 20 ? text : undefined}>
      {text}
    </bdi>
  );
}
