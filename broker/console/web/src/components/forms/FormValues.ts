import type { FieldTable } from "~/lib/fields";
import { quoted } from "~/lib/format";

export type EntryType = "text" | "number" | "boolean" | "JSON";

/** Typed access to a submitted form. */
export class FormValues {
  readonly #data: FormData;

  constructor(form: HTMLFormElement) {
    this.#data = new FormData(form);
  }

  text(name: string): string {
    return String(this.#data.get(name) ?? "");
  }

  number(name: string): number {
    return Number(this.text(name));
  }

  checked(name: string): boolean {
    return this.#data.has(name);
  }

  all(name: string): string[] {
    return this.#data.getAll(name).map(String);
  }

  file(name: string): File {
    const file = this.#data.get(name);
    if (!(file instanceof File)) throw new Error("Choose a file.");
    return file;
  }

  /** The entries of a `TableEditor`. Throws if a key repeats or a value does not match its type. */
  table(name: string): FieldTable {
    const [values, types] = [this.all(`${name}.value`), this.all(`${name}.type`)];
    const entries = new Map<string, unknown>();
    for (const [index, key] of this.all(`${name}.key`).entries()) {
      if (entries.has(key)) throw new Error(`The key ${quoted(key)} appears twice.`);
      entries.set(key, parseValue(key, values[index] ?? "", types[index]));
    }
    return Object.fromEntries(entries);
  }
}

function parseValue(key: string, text: string, type: string | undefined): unknown {
  if (type === "text") return text;
  const invalid = new Error(`The value of ${quoted(key)} is not a valid ${type} value.`);
  let value: unknown;
  try {
    value = JSON.parse(text);
  } catch {
    throw invalid;
  }
  if (type !== "JSON" && typeof value !== type) throw invalid;
  if (typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER) {
    throw new Error(`The value of ${quoted(key)} is too large for a browser to send exactly.`);
  }
  return value;
}

export const commaSeparated = (text: string) =>
  text
    .split(",")
    .map((item) => item.trim())
    .filter(Boolean);
