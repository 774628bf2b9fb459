import type { Schema } from "~/api/types";
import { Name } from "./Name";
import { Notice } from "./Notice";

/** Warns that a list lacks the entries of nodes that did not respond. */
export function MissingNodes({ nodes }: { nodes: Schema["MissingNode"][] }) {
  return (
    <>
      {nodes.map(({ name, cause }) => (
        <Notice key={name} tone="warning">
          The list lacks the entries of <Name>{name}</Name>: {cause}
        </Notice>
      ))}
    </>
  );
}
