// The frame of a page: its heading gets the focus when somebody comes to it, so that a screen reader says where they are.

import "./page.css";

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useRef } from "preact/hooks";

export interface PageProps {
  title: string;
  /** Where it belongs: an address and its name. */
  parent?: readonly [address: string, name: string];
  /** Beside the heading: a state. */
  state?: ComponentChildren;
  actions?: ComponentChildren;
  /** It is as high as the window: its last part scrolls by itself. */
  filling?: boolean;
  children: ComponentChildren;
}

let isFirst = true;

export function Page({ title, parent, state, actions, filling = false, children }: PageProps) {
  const heading = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    document.title = `${title} · Drover`;
  }, [title]);
  // An effect after the paint would take the focus from a field that is already in use.
  useLayoutEffect(() => {
    // A page that was just loaded begins where the browser puts the focus.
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
          {title}
        </h1>
        {state}
        {actions && <div class="row spread">{actions}</div>}
      </header>
      {children}
    </div>
  );
}
