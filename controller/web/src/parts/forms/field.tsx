import "./field.css";

import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";

interface Common {
  label: string;
  hint?: ComponentChildren;
}

export interface TextFieldProps extends Common {
  value: string;
  onValue: (value: string) => void;
  /** Values to choose from; others can be typed. */
  options?: readonly string[];
  type?: "text" | "password" | "number";
  /** Autocomplete hint for password managers. */
  autocomplete?: string;
  placeholder?: string;
  required?: boolean;
  min?: number;
  max?: number;
  /** Lets a number have a fraction. */
  step?: "any";
  maxLength?: number;
  /** Why the value is invalid; unless this is empty, the browser does not submit the form. */
  problem?: string;
}

export function TextField(props: TextFieldProps) {
  const {
    label,
    hint,
    value,
    onValue,
    options,
    type = "text",
    autocomplete = "off",
    problem = "",
    ...limits
  } = props;
  const id = useId();
  const input = useRef<HTMLInputElement>(null);
  useLayoutEffect(() => input.current?.setCustomValidity(problem), [problem]);
  // The form gets a text without blanks around it. The field keeps them, or no second word could be typed.
  const [typed, setTyped] = useState("");
  const onText = (text: string) => {
    setTyped(text);
    onValue(type === "text" ? text.trim() : text);
  };
  // Preact's types require a literal, because some input types cannot have a list.
  const kind = type as "text";
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <input
        {...limits}
        ref={input}
        type={kind}
        list={options ? `${id}-options` : undefined}
        id={id}
        autocomplete={autocomplete}
        autocapitalize="none"
        spellcheck={false}
        value={type === "text" && typed.trim() === value ? typed : value}
        aria-describedby={hint ? `${id}-hint` : undefined}
        onInput={(event) => onText(event.currentTarget.value)}
      />
      {options && (
        <datalist id={`${id}-options`}>
          {options.map((option) => (
            <option key={option} value={option} />
          ))}
        </datalist>
      )}
      {hint && (
        <div id={`${id}-hint`} class="hint">
          {hint}
        </div>
      )}
    </div>
  );
}

export interface TextAreaProps extends Common {
  value: string;
  onValue: (value: string) => void;
}

export function TextArea({ label, hint, value, onValue }: TextAreaProps) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <textarea
        id={id}
        class="mono"
        rows={4}
        spellcheck={false}
        value={value}
        aria-describedby={hint ? `${id}-hint` : undefined}
        onInput={(event) => onValue(event.currentTarget.value)}
      />
      {hint && (
        <div id={`${id}-hint`} class="hint">
          {hint}
        </div>
      )}
    </div>
  );
}

export interface ChoiceProps<T extends string> extends Common {
  value: T;
  onValue: (value: T) => void;
  options: readonly (readonly [value: T, text: string])[];
  /** Whether the browser refuses to submit the form while the first option, with an empty value, is chosen. */
  required?: boolean;
}

export function Choice<T extends string>(props: ChoiceProps<T>) {
  const { label, hint, value, onValue, options, required } = props;
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <select
        id={id}
        required={required}
        value={value}
        aria-describedby={hint ? `${id}-hint` : undefined}
        onChange={(event) => {
          const chosen = options[event.currentTarget.selectedIndex];
          if (chosen) onValue(chosen[0]);
        }}
      >
        {options.map(([option, text]) => (
          <option key={option} value={option}>
            {text}
          </option>
        ))}
      </select>
      {hint && (
        <div id={`${id}-hint`} class="hint">
          {hint}
        </div>
      )}
    </div>
  );
}

export interface CheckProps {
  checked: boolean;
  onValue: (checked: boolean) => void;
  children: ComponentChildren;
}

export function Check({ checked, onValue, children }: CheckProps) {
  return (
    <label class="check">
      <input type="checkbox" checked={checked} onChange={(event) => onValue(event.currentTarget.checked)} />
      <span>{children}</span>
    </label>
  );
}

export function FileField({ label, onValue }: { label: string; onValue: (file: File | null) => void }) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <input
        id={id}
        type="file"
        required
        onChange={(event) => onValue(event.currentTarget.files?.[0] ?? null)}
      />
    </div>
  );
}

/** Name field for a new VM or network. Validates locally, because the cluster may get the name only after a slow step. */
export function NameField(props: Pick<TextFieldProps, "label" | "value" | "onValue" | "maxLength">) {
  const hint = "Lower-case letters, digits and inner hyphens";
  const isValid = /^[a-z\d]([a-z\d-]*[a-z\d])?$/.test(props.value);
  return <TextField maxLength={63} {...props} hint={hint} problem={isValid ? "" : hint} required />;
}
