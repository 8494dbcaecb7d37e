import type { ComponentChildren } from "preact";

import type { PagedList } from "../../api/paged";
import type { Item, ListRoute } from "../../api/routes";
import { counted } from "../../lib/format";
import { LongTable } from "./long-table";
import { Problem } from "../feedback/notice";

export interface PagedTableProps<R extends ListRoute> {
  label: string;
  /** The singular of `label`, in lower case. */
  noun: string;
  list: PagedList<R>;
  head: ComponentChildren;
  /** Draws a `tr`; `position` is its `aria-rowindex`. */
  row: (item: Item<R>, position: number) => ComponentChildren;
}

/** A paged table with its row count above it. */
export function PagedTable<R extends ListRoute>({ label, noun, list, head, row }: PagedTableProps<R>) {
  const { count, complete } = list.pages;
  const number = complete
    ? counted(count, noun)
    : `The first ${counted(count, noun)}; more follow as you scroll`;
  const summary = list.version.value === 0 ? "Loading…" : count === 0 ? `No ${noun}s.` : number;
  return (
    <>
      <div role="status">
        {list.error.value ? <Problem error={list.error.value} /> : <span class="muted">{summary}</span>}
      </div>
      <LongTable
        label={label}
        count={count}
        complete={complete}
        onLook={list.look}
        head={head}
        rows={({ first, end }) =>
          list.pages.slice(first, end).map((item, index) => row(item, first + index + 2))
        }
      />
    </>
  );
}
