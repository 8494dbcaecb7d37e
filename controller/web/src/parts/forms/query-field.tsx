import { useEffect, useLayoutEffect, useState } from "preact/hooks";

import { setQuery } from "../../lib/router";

/** Debounce delay, which avoids a request per keystroke. */
const TYPING_MS = 250;

/** A filter field bound to a URL query parameter. */
export function QueryField({
  name,
  label,
  value,
  list,
}: {
  name: "search" | "label";
  label: string;
  value: string;
  /** The ID of a list of suggestions. */
  list?: string;
}) {
  const [text, setText] = useState(value);
  // Use a layout effect: after the paint, this could overwrite text that the user has just typed.
  useLayoutEffect(() => setText(value), [value]);
  useEffect(() => {
    if (text.trim() === value) return;
    const timer = setTimeout(() => setQuery({ [name]: text.trim() }), TYPING_MS);
    return () => clearTimeout(timer);
  }, [text, value, name]);
  return (
    <input
      type="search"
      class={name}
      list={list}
      aria-label={label}
      placeholder={label}
      value={text}
      onInput={(event) => setText(event.currentTarget.value)}
    />
  );
}
