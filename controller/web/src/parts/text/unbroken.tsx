// Browsers break lines at hyphens, and no CSS property prevents only that. So names get an element of their own.

import { type ComponentChildren, toChildArray } from "preact";

/** A name that stays on one line unless it is wider than the line. */
export function Name({ children }: { children: ComponentChildren }) {
  return <span class="name">{children}</span>;
}

/** Keeps the words of a text together that look like names: those with a hyphen or a digit. Elements pass unchanged. */
export function unbroken(children: ComponentChildren): ComponentChildren {
  return toChildArray(children).map((child) => {
    if (typeof child !== "string") return child;
    return child.split(/(\s+)/).map((word) => (/^\W?[a-z].*[-\d]/.test(word) ? <Name>{word}</Name> : word));
  });
}
