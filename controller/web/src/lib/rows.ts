// Computes which rows of a long table to render.

export interface Range {
  first: number;
  /** Exclusive end index. */
  end: number;
}

/** Extra rows rendered outside the viewport, so that fast scrolling shows no gap. */
const MARGIN = 10;

export function visibleRows(scrollTop: number, height: number, rowHeight: number, count: number): Range {
  const first = Math.max(0, Math.floor(scrollTop / rowHeight) - MARGIN);
  const end = Math.min(count, Math.ceil((scrollTop + height) / rowHeight) + MARGIN);
  return { first: Math.min(first, Math.max(0, count)), end: Math.max(end, 0) };
}
