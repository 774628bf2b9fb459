// Sends HTTP requests and turns every kind of failure into an ApiError.

import { isTable, textAt, valueAt } from "~/lib/fields";
import { formatValue, printable } from "~/lib/format";
import { decodeName } from "~/lib/names";
import { Store } from "~/state/store";
import type { Method } from "./types";

export class ApiError extends Error {
  constructor(
    message: string,
    /** The HTTP status, or 0 if there was no response. */
    readonly status = 0,
    readonly code = "",
  ) {
    super(message);
  }
}

export const errorText = (cause: unknown) =>
  printable(cause instanceof Error ? cause.message : String(cause), 2000);

/** Credentials for the time in which the cluster cannot store a session. They stay in memory only. */
export const basicCredentials = new Store<string | undefined>(undefined);

/** Counts the responses that reported a missing or ended session. */
export const unauthorizedCount = new Store(0);

export interface RequestOptions {
  body?: unknown;
  headers?: Record<string, string>;
  signal?: AbortSignal;
}

export async function fetchBody(
  method: Method,
  url: string,
  { body, headers, signal }: RequestOptions = {},
): Promise<Blob> {
  let response: Response;
  let content: Blob;
  try {
    response = await fetch(url, {
      method,
      signal,
      cache: "no-store",
      body: body instanceof Blob ? body : JSON.stringify(body),
      headers: {
        // Other sites cannot send this header, so it protects against request forgery.
        "X-Warren-Console": "1",
        "Content-Type": "application/json",
        ...(basicCredentials.value && { Authorization: `Basic ${basicCredentials.value}` }),
        ...headers,
      },
    });
    content = await response.blob();
  } catch {
    const outcome = method === "get" ? "" : " The request may or may not have taken effect.";
    throw new ApiError(`The node is not responding.${outcome}`);
  }
  if (response.ok) return content;
  if (response.status === 401) unauthorizedCount.set(unauthorizedCount.value + 1);
  throw failureOf(response.status, await content.text());
}

function failureOf(status: number, text: string): ApiError {
  try {
    const body: unknown = JSON.parse(text);
    return new ApiError(
      formatValue(valueAt(body, "reason") ?? body),
      status,
      textAt(body, "error"),
    );
  } catch {
    // A proxy in front of the node responds with its own error page.
    return new ApiError(`The request failed with HTTP status ${status}.`, status);
  }
}

export async function fetchJson<T>(
  method: Method,
  url: string,
  options?: RequestOptions,
): Promise<T> {
  const text = await (await fetchBody(method, url, options)).text();
  const value: unknown = text ? JSON.parse(text) : undefined;
  [valueAt(value, "items") ?? value, valueAt(value, "muted")].flat().forEach(restoreNames);
  return value as T;
}

/** Replaces the lossy form of a name that is not UTF-8 with its exact form. */
function restoreNames(row: unknown): void {
  if (!isTable(row)) return;
  for (const field of ["name", "source", "destination"]) {
    const encoded = textAt(row, `${field}_encoded`);
    if (encoded) row[field] = decodeName(encoded);
  }
}
