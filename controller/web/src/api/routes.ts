// Request and response types of each REST route, from the OpenAPI schema. Invalid calls do not compile.

import type { paths } from "./schema";

export const BASE = "/api/v1";

export type Method = "GET" | "POST" | "PATCH" | "DELETE";

type Routes = { [P in keyof paths as P extends `${typeof BASE}${infer R}` ? R : never]: paths[P] };
type Field<T, K> = K extends keyof T ? NonNullable<T[K]> : never;
type Json<T> = T extends { content: { "application/json": infer Value } } ? Value : never;
type Operation<M extends Method, R> = Field<Field<Routes, R>, Lowercase<M>>;

/** The routes that have the method, such as `/vms/{vm}`. */
export type Route<M extends Method> = {
  [R in keyof Routes]: [Operation<M, R>] extends [never] ? never : R;
}[keyof Routes];

/** Makes the optional properties of `T` nullable. */
type Nullable<T> = { [K in keyof T]: undefined extends T[K] ? T[K] | null : T[K] };

/** The call option `K`. It is forbidden, optional or required if `Holder[Source]` is absent, optional or required. */
type Option<K extends string, Holder, Source, Value> = [Field<Holder, Source>] extends [never]
  ? Partial<Record<K, never>>
  : undefined extends Holder[Source & keyof Holder]
    ? Partial<Record<K, Value | undefined>>
    : Record<K, Value>;

type Parameters<M extends Method, R> = Field<Operation<M, R>, "parameters">;

export type Body<M extends Method, R> = Json<Field<Operation<M, R>, "requestBody">>;

/** The inputs of a call. `path` holds the values for the route's placeholders. */
export type Inputs<M extends Method, R> = Option<
  "path",
  Parameters<M, R>,
  "path",
  Field<Parameters<M, R>, "path">
> &
  Option<"query", Parameters<M, R>, "query", Nullable<Field<Parameters<M, R>, "query">>> &
  Option<"body", Operation<M, R>, "requestBody", Body<M, R>>;

/** The trailing `options` argument, which is optional if `T` has no required property. */
export type Last<T> = Partial<T> extends T ? [options?: T] : [options: T];

/** The answer to a call that succeeds. */
export type Output<M extends Method, R> = Json<Field<Field<Operation<M, R>, "responses">, 200 | 201 | 202>>;

/** An entry of the list at a route. */
export type Item<R> = Output<"GET", R> extends { items: (infer Entry)[] } ? Entry : never;

/** The routes that answer with a page of a list. */
export type ListRoute = { [R in Route<"GET">]: [Item<R>] extends [never] ? never : R }[Route<"GET">];
