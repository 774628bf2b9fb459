import { useEffect, useState } from "preact/hooks";

const DELAY_MILLIS = 150;

/** Follows `value` once it stops changing, so that typing does not send a request per key. */
export function useDebounced(value: string, delayMillis = DELAY_MILLIS): string {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), delayMillis);
    return () => clearTimeout(timer);
  }, [value, delayMillis]);
  return settled;
}
