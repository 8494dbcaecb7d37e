// A table of any length: only the rows that are seen are in the document, the others are room above and below.

import "./long-table.css";

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import { type Range, visibleRows } from "../lib/rows";

const ROW_HEIGHT = 38;
/** Rows that are read before somebody sees them, so that a quick scroll does not come to an end. */
const AHEAD = 600;

export interface LongTableProps {
  label: string;
  head: ComponentChildren;
  /** Rows that can be drawn. */
  count: number;
  /** Whether these are all rows. */
  complete: boolean;
  /** Draws `tr` elements; the first has the number `range.first`. */
  rows: (range: Range) => ComponentChildren;
  /** Somebody looks at other rows. */
  onLook: (range: Range) => void;
}

export function LongTable({ label, head, count, complete, rows, onLook }: LongTableProps) {
  const box = useRef<HTMLDivElement>(null);
  const [place, setPlace] = useState({ top: 0, height: 600 });
  const range = visibleRows(place.top, place.height, ROW_HEIGHT, count);

  useLayoutEffect(() => {
    const element = box.current;
    if (!element) return;
    const measure = () => setPlace({ top: element.scrollTop, height: element.clientHeight });
    const sizes = new ResizeObserver(measure);
    sizes.observe(element);
    element.addEventListener("scroll", measure, { passive: true });
    return () => {
      sizes.disconnect();
      element.removeEventListener("scroll", measure);
    };
  }, []);

  // Beyond the last row that is there lie those that are still to be read.
  const wantedEnd = Math.ceil((place.top + place.height) / ROW_HEIGHT) + AHEAD;
  useLayoutEffect(() => onLook({ first: range.first, end: wantedEnd }), [range.first, wantedEnd, onLook]);

  const room = (height: number) =>
    height > 0 && (
      <tr class="gap" aria-hidden="true">
        <td style={{ height: `${height}px` }} />
      </tr>
    );
  return (
    <div
      ref={box}
      class="long"
      role="region"
      aria-label={label}
      tabIndex={0}
      style={{ "--row-height": `${ROW_HEIGHT}px` }}
    >
      <table aria-rowcount={complete ? count + 1 : -1}>
        <thead>{head}</thead>
        <tbody>
          {room(range.first * ROW_HEIGHT)}
          {rows(range)}
          {room((count - range.end) * ROW_HEIGHT)}
        </tbody>
      </table>
    </div>
  );
}
