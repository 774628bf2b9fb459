import { PlusIcon, XIcon } from "lucide-preact";
import { useState } from "preact/hooks";
import { Button } from "~/components/Button";
import type { FieldTable } from "~/lib/fields";
import type { EntryType } from "./FormValues";
import { Select } from "./Select";

/** A well-known key that one click adds. */
export type Suggestion = [label: string, key: string, type: EntryType, placeholder?: string];

interface Entry {
  id: number;
  key: string;
  value: string;
  type: string;
  added?: boolean;
}

interface Props {
  label: string;
  name: string;
  initial?: FieldTable;
  suggestions?: Suggestion[];
}

const TYPES: EntryType[] = ["text", "number", "boolean", "JSON"];

function toEntry([key, value]: [string, unknown], id: number): Entry {
  if (typeof value === "string") return { id, key, value, type: "text" };
  return {
    id,
    key,
    value: JSON.stringify(value),
    type: typeof value === "object" ? "JSON" : typeof value,
  };
}

function focusFirstEmptyInput(row: HTMLElement | null): void {
  [...(row?.querySelectorAll("input") ?? [])].find((input) => !input.value)?.focus();
}

/** Edits typed key-value pairs. `FormValues.table` reads the result. */
export function TableEditor({ label, name, initial = {}, suggestions = [] }: Props) {
  const [entries, setEntries] = useState(() => Object.entries(initial).map(toEntry));
  const update = (id: number, change: Partial<Entry>) =>
    setEntries((all) => all.map((entry) => (entry.id === id ? { ...entry, ...change } : entry)));
  function add(key: string, type: EntryType) {
    const id = (entries.at(-1)?.id ?? 0) + 1;
    setEntries([
      ...entries,
      { id, key, type, value: type === "boolean" ? "true" : "", added: true },
    ]);
  }
  const unused = suggestions.filter(([, key]) => !entries.some((entry) => entry.key === key));
  return (
    <fieldset class="stack tight">
      <legend>{label}</legend>
      {entries.map(({ id, key, value, type, added }) => (
        <div class="table-entry" key={id} ref={added ? focusFirstEmptyInput : undefined}>
          <input
            name={`${name}.key`}
            aria-label="Key"
            placeholder="Key"
            required
            value={key}
            onInput={(event) => update(id, { key: event.currentTarget.value })}
          />
          <input
            name={`${name}.value`}
            aria-label={`Value of ${key}`}
            placeholder={suggestions.find((it) => it[1] === key)?.[3] ?? "Value"}
            value={value}
            onInput={(event) => update(id, { value: event.currentTarget.value })}
          />
          <Select
            name={`${name}.type`}
            aria-label={`Type of ${key}`}
            options={TYPES}
            value={type}
            onChange={(next) => update(id, { type: next })}
          />
          <Button
            icon={XIcon}
            iconOnly
            onClick={() => setEntries(entries.filter((entry) => entry.id !== id))}
          >{`Remove ${key}`}</Button>
        </div>
      ))}
      <div class="row suggestions">
        <Button icon={PlusIcon} onClick={() => add("", "text")}>
          Add entry
        </Button>
        {unused.map(([text, key, type]) => (
          <Button key={key} onClick={() => add(key, type)}>
            {text}
          </Button>
        ))}
      </div>
    </fieldset>
  );
}
