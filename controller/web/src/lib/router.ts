// Client-side routing: the URL is a signal, and ordinary links change it without a page load.

import { computed, signal } from "@preact/signals";

import { withQuery } from "./path";

const address = signal(window.location.pathname + window.location.search);

export const path = computed(() => address.value.split("?", 1)[0] ?? "/");
export const query = computed(() => new URLSearchParams(address.value.slice(path.value.length)));

export function navigate(to: string, { replace = false } = {}): void {
  const url = new URL(to, window.location.origin);
  if (replace) window.history.replaceState(null, "", url);
  else window.history.pushState(null, "", url);
  address.value = url.pathname + url.search;
}

/** Updates query parameters without a history entry, so "back" skips the keystrokes of a search. */
export function setQuery(changes: Record<string, string | null>): void {
  const parameters = { ...Object.fromEntries(query.value), ...changes };
  navigate(withQuery(path.value, parameters), { replace: true });
}

window.addEventListener("popstate", () => {
  address.value = window.location.pathname + window.location.search;
});

document.addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a") : null;
  const ordinary =
    event.button === 0 &&
    !event.metaKey &&
    !event.ctrlKey &&
    !event.shiftKey &&
    !event.altKey &&
    !event.defaultPrevented;
  if (!link || !ordinary || link.target || link.hasAttribute("download")) return;
  if (link.origin !== window.location.origin || link.hash) return;
  event.preventDefault();
  navigate(link.href);
});
