// Loads and refreshes data. A query has at most one request in flight, and keeps its last data
// through a temporary failure. It then registers itself in `staleQueries`.

import { useLayoutEffect, useState } from "preact/hooks";
import { refreshSeconds } from "~/state/preferences";
import { Store } from "~/state/store";
import type { Resource } from "./client";
import { ApiError, errorText } from "./transport";

const SLOW_MILLIS = 4000;
const TIMEOUT_MILLIS = 30_000;

export interface Query<T> {
  data?: T;
  loadedAt?: number;
  error?: ApiError;
  slow?: boolean;
}

export const staleQueries = new Store<Query<unknown>[]>([]);

export const refreshCount = new Store(0);
export const refreshAll = () => refreshCount.set(refreshCount.value + 1);

type Update<T> = (change: (state: Query<T>) => Query<T>) => void;

interface Pace {
  live: boolean;
  /** The shortest time between refreshes, for a request that is expensive for the cluster. */
  minSeconds: number;
}

/** Loads now, on request, and periodically if `live` or failing. Returns a stop function. */
function poll<T>(source: Resource<T>, { live, minSeconds }: Pace, update: Update<T>): () => void {
  let request: AbortController | undefined;
  let timer: number | undefined;
  let hasLoaded = false;
  let shouldRetry = false;

  function cancel() {
    request?.abort();
    clearTimeout(timer);
  }

  async function load() {
    cancel();
    request = new AbortController();
    const cancelled = request.signal;
    timer = setTimeout(() => update((state) => ({ ...state, slow: true })), SLOW_MILLIS);
    try {
      const signal = AbortSignal.any([cancelled, AbortSignal.timeout(TIMEOUT_MILLIS)]);
      const data = await source.load(signal);
      if (cancelled.aborted) return;
      hasLoaded = true;
      shouldRetry = false;
      update(() => ({ data, loadedAt: Date.now() }));
    } catch (cause) {
      if (cancelled.aborted) return;
      const error = cause instanceof ApiError ? cause : new ApiError(errorText(cause));
      shouldRetry = error.status === 0 || error.status >= 500;
      const keepData = hasLoaded && shouldRetry;
      update((state) => (keepData ? { ...state, error, slow: false } : { error }));
    }
    clearTimeout(timer);
    const seconds = Math.max(Number(refreshSeconds.value), minSeconds);
    if (isPolling()) timer = setTimeout(resume, seconds * 1000);
  }

  const isPolling = () => (live || shouldRetry) && refreshSeconds.value !== "0" && !document.hidden;
  function resume() {
    if (isPolling()) void load();
  }

  const subscriptions = [refreshCount.subscribe(load), refreshSeconds.subscribe(resume)];
  document.addEventListener("visibilitychange", resume);
  void load();
  return () => {
    cancel();
    for (const unsubscribe of subscriptions) unsubscribe();
    document.removeEventListener("visibilitychange", resume);
  };
}

/**
 * The current state of a resource. If only its options change (such as the filter or page), the
 * previous data stays visible until the new data arrives.
 */
export function useQuery<T>(
  source: Resource<T> | false,
  { live = true, minSeconds = 0 }: Partial<Pace> = {},
): Query<T> {
  const { path, url } = source || {};
  const [state, setState] = useState<Query<T> & { path?: string }>({});
  // biome-ignore lint/correctness/useExhaustiveDependencies: the URL identifies the resource
  useLayoutEffect(() => {
    if (!source) return;
    return poll(source, { live, minSeconds }, (change) =>
      setState((old) => ({ ...change(old.path === path ? old : {}), path })),
    );
  }, [path, url, live, minSeconds]);

  const isCurrent = state.path === path;
  useLayoutEffect(() => {
    if (!isCurrent || state.data === undefined || !(state.error || state.slow)) return;
    staleQueries.set([...staleQueries.value, state]);
    return () => staleQueries.set(staleQueries.value.filter((query) => query !== state));
  }, [state, isCurrent]);
  return isCurrent ? state : {};
}
