import type { ComponentChildren } from "preact";

import type { Live } from "../../api/live";
import { Loaded } from "../feedback/loaded";

export interface LiveTableProps<T> {
  live: Live<readonly T[]>;
  /** The text that replaces an empty table. */
  empty: string;
  /** The headings, without that of the last column, which has each row's actions. */
  columns: readonly string[];
  /** The headings of the columns that narrow screens hide. */
  wide?: readonly string[];
  /** Draws a `tr` with a key. */
  row: (item: T) => ComponentChildren;
}

/** A table of a short list that is read as a whole. */
export function LiveTable<T>({ live, empty, columns, wide = [], row }: LiveTableProps<T>) {
  return (
    <Loaded live={live}>
      {(all) =>
        all.length === 0 ? (
          <p class="nothing">{empty}</p>
        ) : (
          <table>
            <thead>
              <tr>
                {columns.map((name) => (
                  <th key={name} class={wide.includes(name) ? "wide" : undefined}>
                    {name}
                  </th>
                ))}
                <th>
                  <span class="for-readers">Actions</span>
                </th>
              </tr>
            </thead>
            <tbody>{all.map((item) => row(item))}</tbody>
          </table>
        )
      }
    </Loaded>
  );
}
