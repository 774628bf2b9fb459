// The typed client. The compiler checks paths, variables, bodies and responses against the API.

import { quoted } from "~/lib/format";
import { encodeName } from "~/lib/names";
import { ApiError, errorText, fetchJson } from "./transport";
import type { BodyOf, Method, OptionsOf, PathOf, ResponseOf, VariablesOf } from "./types";

/** Builds a relative URL. The `~` keeps the browser from resolving the names "." and "..". */
function fillPath(path: string, variables: (string | number)[]): string {
  let next = 0;
  return path.slice(1).replace(/\{\w+\}/g, () => `~${encodeName(String(variables[next++]))}`);
}

function withOptions(path: string, options: unknown): string {
  const query = new URLSearchParams({ escaped: "true" });
  for (const [name, value] of Object.entries(options ?? {})) {
    if (value != null && value !== "" && value !== false) query.set(name, String(value));
  }
  return `${path}?${query}`;
}

/** A GET request that has not been sent yet. */
export class Resource<T> {
  constructor(
    readonly path: string,
    readonly options: object = {},
  ) {}

  get url(): string {
    return withOptions(this.path, this.options);
  }

  with(options: Record<string, string | number | boolean | null | undefined>): Resource<T> {
    return new Resource(this.path, { ...this.options, ...options });
  }

  load(signal?: AbortSignal): Promise<T> {
    return fetchJson("get", this.url, { signal });
  }
}

export function resource<P extends PathOf<"get">>(path: P, ...variables: VariablesOf<P>) {
  return new Resource<ResponseOf<P, "get">>(fillPath(path, variables));
}

function sender<M extends Method>(method: M) {
  return <P extends PathOf<M>>(
    path: P,
    variables: VariablesOf<P>,
    body?: BodyOf<P, M> | Blob,
    extra: { options?: OptionsOf<P, M>; headers?: Record<string, string> } = {},
  ) =>
    fetchJson<ResponseOf<P, M>>(method, withOptions(fillPath(path, variables), extra.options), {
      body,
      headers: extra.headers,
    });
}

export const api = { put: sender("put"), post: sender("post"), delete: sender("delete") };

export async function loadIfPresent<T>(object: Resource<T>): Promise<T | undefined> {
  try {
    return await object.load();
  } catch (cause) {
    if (cause instanceof ApiError && cause.status === 404) return undefined;
    throw cause;
  }
}

/** PUT also replaces an object. An "Add" form calls this first, so that it does not overwrite one. */
export async function ensureAbsent(object: Resource<unknown>, description: string): Promise<void> {
  if (await loadIfPresent(object)) throw new Error(`${description} already exists.`);
}

/** Applies a removal to each object and reports where it stopped. Missing objects count as done. */
export async function removeEach<T extends { name: string }>(
  objects: T[],
  remove: (object: T) => Promise<unknown>,
): Promise<void> {
  for (const [done, object] of objects.entries()) {
    try {
      await remove(object);
    } catch (cause) {
      if (objects.length === 1) throw cause;
      if (cause instanceof ApiError && cause.status === 404) continue;
      throw new Error(
        `Stopped at ${quoted(object.name)} after ${done} of ${objects.length}: ${errorText(cause)}`,
      );
    }
  }
}
