// Types derived from the OpenAPI description. `npm run check` generates schema.d.ts from it.

import type { components, paths } from "./schema";

export type Schema = components["schemas"];
export type Method = "get" | "put" | "post" | "delete";

/** The paths that support a method. */
export type PathOf<M extends Method> = {
  [P in keyof paths]: paths[P][M] extends undefined ? never : P;
}[keyof paths];

type Json<T> = { content: { "application/json": T } };
type Operation<P extends keyof paths, M extends Method> = paths[P][M];

export type ResponseOf<P extends keyof paths, M extends Method> =
  Operation<P, M> extends { responses: { 200: Json<infer T> } } ? T : undefined;

export type BodyOf<P extends keyof paths, M extends Method> =
  Operation<P, M> extends { requestBody?: Json<infer T> } ? T : never;

export type OptionsOf<P extends keyof paths, M extends Method> =
  Operation<P, M> extends { parameters: { query?: infer T } } ? T : never;

/** One value for each variable of a path, in order. */
export type VariablesOf<P> = P extends `${string}{${string}}${infer Rest}`
  ? [string | number, ...VariablesOf<Rest>]
  : [];

/** A list route returns a page if the request asks for one, and an array otherwise. */
export type Listing<T> = T[] | { items?: T[] };

export const itemsOf = <T>(listing: Listing<T> | undefined): T[] =>
  Array.isArray(listing) ? listing : (listing?.items ?? []);

/** Identifies a queue or an exchange. */
export interface ObjectRef {
  vhost: string;
  name: string;
}
