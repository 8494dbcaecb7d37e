// Loading and error states for fetched data.

import type { ComponentChildren } from "preact";

import type { Live } from "../../api/live";
import { Notice, Problem } from "./notice";
import { Ago } from "../text/time";

export interface LoadedProps<T> {
  live: Live<T>;
  children: (value: T) => ComponentChildren;
}

export function Loaded<T>({ live, children }: LoadedProps<T>) {
  const { value, error, readMs } = live;
  if (value === null) return error ? <Problem error={error} /> : <p class="muted loading">Loading…</p>;
  // Connection errors are already shown in the banner above the page.
  const isOwn = error !== null && error.status !== 0;
  return (
    <>
      {isOwn && (
        <Notice tone="warn">
          {error.message}. Last updated <Ago ms={readMs} />.
        </Notice>
      )}
      {children(value)}
    </>
  );
}
