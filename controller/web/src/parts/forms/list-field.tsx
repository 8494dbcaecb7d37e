import "./list-field.css";

import type { ComponentChildren } from "preact";

import { Button } from "../buttons/button";

export interface ListFieldProps<T> {
  label: string;
  /** What one entry is called on the buttons, such as `role`. */
  noun: string;
  /** Text for an empty list. */
  none: string;
  value: readonly T[];
  onValue: (value: T[]) => void;
  /** The entry that the button adds. */
  blank: T;
  /** Returns an entry's name for screen readers. */
  nameOf: (entry: T) => string;
  /** Renders an entry's two fields and its optional checkbox. */
  children: (entry: T, update: (changes: Partial<T>) => void) => ComponentChildren;
}

/** A list whose entries can be added, edited and removed. */
export function ListField<T extends object>(props: ListFieldProps<T>) {
  const { label, noun, none, value, onValue, blank, nameOf, children } = props;
  return (
    <fieldset class="list-field">
      <legend>{label}</legend>
      {value.length === 0 && <p class="muted">{none}</p>}
      {value.map((entry, index) => (
        <div key={index} class="entry">
          {children(entry, (changes) => onValue(value.with(index, { ...entry, ...changes })))}
          <Button
            look="quiet"
            icon="close"
            label={`Remove the ${noun} ${nameOf(entry)}`}
            onClick={() => onValue(value.toSpliced(index, 1))}
          >
            {null}
          </Button>
        </div>
      ))}
      <Button little icon="plus" onClick={() => onValue([...value, blank])}>
        Add a {noun}
      </Button>
    </fieldset>
  );
}
