// Checked access to the parts of a response that the API describes as free-form objects.

export type FieldTable = Record<string, unknown>;

export const isTable = (value: unknown): value is FieldTable =>
  typeof value === "object" && value !== null && !Array.isArray(value);

/** The value at a dotted path, in the notation of the API's `sort` option. */
export function valueAt(source: unknown, path: string): unknown {
  return path.split(".").reduce((value, key) => (isTable(value) ? value[key] : undefined), source);
}

export function numberAt(source: unknown, path: string): number | undefined {
  const value = valueAt(source, path);
  return typeof value === "number" ? value : undefined;
}

/** Like `numberAt`, but a sum that lacks the figures of some queues is unknown. */
export function levelAt(source: unknown, path: string): number | undefined {
  return valueAt(source, path.replace(/\w+$/, "incomplete")) ? undefined : numberAt(source, path);
}

export function textAt(source: unknown, path: string): string {
  const value = valueAt(source, path);
  return typeof value === "string" ? value : "";
}

export const rateAt = (source: unknown, counter: string) =>
  numberAt(source, `${counter}_details.rate`);

/** A unique key for an object whose identity has several parts. */
export const keyOf = (...parts: unknown[]) => JSON.stringify(parts);
