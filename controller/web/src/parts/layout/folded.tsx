import "./folded.css";

import type { ComponentChildren } from "preact";

/** A collapsed section for rarely needed content. */
export function Folded({ title, children }: { title: ComponentChildren; children: ComponentChildren }) {
  return (
    <details class="panel folded">
      <summary>{title}</summary>
      <div class="inside stack">{children}</div>
    </details>
  );
}
