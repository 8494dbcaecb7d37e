import "./panel.css";

import { type ComponentChildren, Fragment } from "preact";
import { useId } from "preact/hooks";

import { unbroken } from "../text/unbroken";

export interface PanelProps {
  title: string;
  /** Buttons and links in the panel's header. */
  actions?: ComponentChildren;
  children: ComponentChildren;
  /** Removes the padding, so that a table extends to the panel's edges. */
  flush?: boolean;
}

export function Panel({ title, actions, children, flush = false }: PanelProps) {
  const id = useId();
  return (
    <section class="panel" aria-labelledby={id}>
      <header>
        <h2 id={id}>{unbroken(title)}</h2>
        {actions && <div class="row spread">{actions}</div>}
      </header>
      <div class={flush ? "scroll" : "inside"}>{children}</div>
    </section>
  );
}

export type Fact = [name: string, value: ComponentChildren];

/** A list of names and values. Omits entries without a value. */
export function Facts({ facts }: { facts: Fact[] }) {
  const known = facts.filter(
    ([, value]) => value !== null && value !== undefined && value !== "" && value !== false,
  );
  return (
    <dl class="facts">
      {known.map(([name, value]) => (
        <Fragment key={name}>
          <dt>{name}</dt>
          <dd>{unbroken(value)}</dd>
        </Fragment>
      ))}
    </dl>
  );
}
