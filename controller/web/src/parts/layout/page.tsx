// The page layout. The heading gets the focus on navigation, so that screen readers announce the page.

import "./page.css";

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useRef } from "preact/hooks";

import { unbroken } from "../text/unbroken";

export interface PageProps {
  title: string;
  /** URL and name of the parent page. */
  parent?: readonly [address: string, name: string];
  /** Status shown beside the heading. */
  state?: ComponentChildren;
  actions?: ComponentChildren;
  /** Whether the page fills the window's height, with its last child scrolling separately. */
  filling?: boolean;
  children: ComponentChildren;
}

let isFirst = true;

export function Page({ title, parent, state, actions, filling = false, children }: PageProps) {
  const heading = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    document.title = `${title} · Drover`;
  }, [title]);
  // Use a layout effect: after the paint, this could steal the focus from a field that the user is typing in.
  useLayoutEffect(() => {
    // On the initial page load, keep the browser's default focus.
    if (!isFirst) heading.current?.focus({ preventScroll: true });
    isFirst = false;
  }, []);
  return (
    <div class={`page ${filling ? "filling" : ""}`}>
      <header>
        {parent && (
          <nav class="trail" aria-label="Breadcrumb">
            <a href={parent[0]}>{parent[1]}</a>
          </nav>
        )}
        <h1 ref={heading} tabIndex={-1}>
          {unbroken(title)}
        </h1>
        {state}
        {actions && <div class="row spread">{actions}</div>}
      </header>
      {children}
    </div>
  );
}
