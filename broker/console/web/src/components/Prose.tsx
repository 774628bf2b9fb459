import { printable } from "~/lib/format";

/** A sentence from the API, in which commands are enclosed in backticks. */
export function Prose({ text }: { text: string }) {
  return (
    <>
      {printable(text, 2000)
        .split("`")
        .map((part, index) => (index % 2 ? <code>{part}</code> : part))}
    </>
  );
}
