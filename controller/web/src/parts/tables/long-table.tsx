// A virtualized table: only visible rows are in the DOM, with spacers above and below.

import "./long-table.css";

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import { type Range, visibleRows } from "../../lib/rows";

const ROW_HEIGHT = 38;
/** Number of rows to prefetch, so that fast scrolling does not run out of rows. */
const AHEAD = 600;

export interface LongTableProps {
  label: string;
  head: ComponentChildren;
  /** Number of loaded rows. */
  count: number;
  /** Whether all rows are loaded. */
  complete: boolean;
  /** Draws `tr` elements; the first has the number `range.first`. */
  rows: (range: Range) => ComponentChildren;
  /** Called when the range of needed rows changes. */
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

  // The range may extend past the loaded rows, which triggers loading more.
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
