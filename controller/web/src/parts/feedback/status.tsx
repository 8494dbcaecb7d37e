// A status label with an icon. The icons differ in shape as well as colour, for colour-blind users.

import "./status.css";

import type { Tone } from "../../lib/states";

const MARKS: Record<Tone, preact.JSX.Element> = {
  good: <circle class="filled" cx="6" cy="6" r="4" />,
  busy: <path d="M10.5 6a4.5 4.5 0 1 1-2.5-4" />,
  warn: <path d="M6 1.5 11 10.5H1zM6 5v2" stroke-width="1.5" />,
  bad: <path d="M2.5 2.5l7 7M9.5 2.5l-7 7" />,
  off: <circle cx="6" cy="6" r="3.5" stroke-width="1.5" />,
};

export function Status({ tone, children }: { tone: Tone; children: preact.ComponentChildren }) {
  return (
    <span class={`status tone-${tone}`}>
      <svg viewBox="0 0 12 12" aria-hidden="true">
        {MARKS[tone]}
      </svg>
      {children}
    </span>
  );
}
