import { useEffect, useState } from "preact/hooks";

const DELAY_MILLIS = 150;

/** Follows `value` once it stops changing, so that typing does not send a request per key. */
export function useDebounced(value: string): string {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), DELAY_MILLIS);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}
