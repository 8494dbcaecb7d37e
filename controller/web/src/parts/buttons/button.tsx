import "./button.css";

import type { ComponentChildren } from "preact";
import { useId } from "preact/hooks";

import { Icon, type IconName } from "./icon";

export interface ButtonProps {
  children: ComponentChildren;
  onClick?: () => unknown;
  icon?: IconName;
  /** `main`: the primary action. `danger`: a destructive action. */
  look?: "main" | "danger" | "main danger" | "quiet" | undefined;
  little?: boolean;
  type?: "button" | "submit";
  /** Why the button is disabled. It stays focusable, so that all users can read the reason. */
  why?: string | null | undefined;
  busy?: boolean;
  /** Accessible label, for a button whose text alone is ambiguous. */
  label?: string;
}

export function Button(props: ButtonProps) {
  const {
    children,
    onClick,
    icon,
    look = "",
    little = false,
    type = "button",
    why,
    busy = false,
    label,
  } = props;
  const id = useId();
  const isOff = Boolean(why) || busy;
  const press = (event: MouseEvent) => {
    if (isOff) event.preventDefault();
    else onClick?.();
  };
  return (
    <button
      type={type}
      class={`button ${look} ${little ? "little" : ""}`}
      aria-disabled={isOff}
      aria-busy={busy}
      aria-label={label}
      aria-describedby={why ? id : undefined}
      onClick={press}
    >
      {icon && <Icon name={icon} />}
      {children}
      {why && (
        <span id={id} class="why" aria-hidden="true">
          {why}
        </span>
      )}
    </button>
  );
}
