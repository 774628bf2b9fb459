import { useState } from "preact/hooks";

export interface RowSelection<T> {
  rows: T[];
  has(row: T): boolean;
  set(rows: T[], selected: boolean): void;
  label(row: T): string;
}

/**
 * Selects rows by key, so that the selection survives a refresh. `rows` has only visible rows,
 * which keeps a bulk action from affecting rows that a filter hides.
 */
export function useSelection<T>(
  visible: T[],
  key: (row: T) => string,
  label: (row: T) => string,
): RowSelection<T> {
  const [keys, setKeys] = useState(new Set<string>());
  const has = (row: T) => keys.has(key(row));
  function set(rows: T[], selected: boolean) {
    const next = new Set(keys);
    for (const row of rows) {
      if (selected) next.add(key(row));
      else next.delete(key(row));
    }
    setKeys(next);
  }
  return { rows: visible.filter(has), has, set, label };
}
