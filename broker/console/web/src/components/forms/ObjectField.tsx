import { useState } from "preact/hooks";
import { type Resource, resource } from "~/api/client";
import { itemsOf, type Listing, type ObjectRef } from "~/api/types";
import { useQuery } from "~/api/useQuery";
import { DEFAULT_EXCHANGE } from "~/components/ObjectLink";
import { useDebounced } from "~/state/useDebounced";
import type { FieldProps } from "./Field";
import { TextField } from "./TextField";

interface Props extends FieldProps {
  kind: "queue" | "exchange";
  vhost: string;
  initial?: string;
}

/** A field for the name of a queue or exchange, which suggests existing names. */
export function ObjectField({ kind, vhost, ...field }: Props) {
  const [text, setText] = useState("");
  const source: Resource<Listing<ObjectRef>> = resource(`/api/${kind}s/{vhost}`, vhost);
  const options = { page: 1, page_size: 20, columns: "name", name: useDebounced(text) };
  const { data } = useQuery(vhost !== "" && source.with(options), { live: false });
  return (
    <TextField
      {...field}
      required
      onInput={setText}
      suggestions={itemsOf(data).map(({ name }) => name || DEFAULT_EXCHANGE)}
    />
  );
}
