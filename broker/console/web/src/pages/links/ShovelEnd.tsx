// The form fields for the source or the destination of a shovel.

import { useState } from "preact/hooks";
import type { FormValues } from "~/components/forms/FormValues";
import type { SelectOption } from "~/components/forms/Select";
import { SelectField } from "~/components/forms/SelectField";
import { TextField } from "~/components/forms/TextField";
import { type FieldTable, textAt } from "~/lib/fields";
import { readUris, UriField } from "./UriField";

export type End = "src" | "dest";

const KINDS: SelectOption[] = [
  ["queue", "Queue"],
  ["exchange", "Exchange"],
  ["original", "Original exchange"],
];

/** The keys that each kind of end has in addition to its URI, without their prefix. */
const KEYS: Record<string, string[]> = {
  queue: ["queue"],
  exchange: ["exchange", "exchange-key"],
  original: [],
};

function kindOf(end: End, definition: FieldTable): string {
  if (`${end}-queue` in definition) return "queue";
  if (`${end}-exchange` in definition) return "exchange";
  return end === "dest" ? "original" : "queue";
}

/** The keys of a definition that the fields of this end show. */
export const keysOfEnd = (end: End, definition: FieldTable) =>
  ["uri", ...(KEYS[kindOf(end, definition)] ?? [])].map((key) => `${end}-${key}`);

export function readEnd(end: End, form: FormValues, before: FieldTable): FieldTable {
  const keys = (KEYS[form.text(`${end}-kind`)] ?? []).map((key) => `${end}-${key}`);
  // Without a routing key, a destination keeps that of each message. An empty key replaces it.
  const isSet = (key: string) => !key.endsWith("-key") || form.text(key) || before[key] === "";
  return {
    [`${end}-uri`]: readUris(form, `${end}-uri`),
    ...Object.fromEntries(keys.filter(isSet).map((key) => [key, form.text(key)])),
  };
}

export function ShovelEnd({ end, definition }: { end: End; definition: FieldTable }) {
  const [kind, setKind] = useState(kindOf(end, definition));
  const field = (label: string, key: string) => (
    <TextField
      key={key}
      label={label}
      name={`${end}-${key}`}
      initial={textAt(definition, `${end}-${key}`)}
      required={key === "queue"}
    />
  );
  return (
    <fieldset class="stack tight link-end">
      <legend>{end === "src" ? "Source" : "Destination"}</legend>
      <UriField name={`${end}-uri`} definition={definition} />
      <div class="fields">
        <SelectField
          label="Type"
          name={`${end}-kind`}
          options={end === "src" ? KINDS.slice(0, 2) : KINDS}
          initial={kind}
          onChange={setKind}
        />
        {kind === "queue" && field("Queue", "queue")}
        {kind === "exchange" && field("Exchange", "exchange")}
        {kind === "exchange" && field("Routing key", "exchange-key")}
      </div>
    </fieldset>
  );
}
