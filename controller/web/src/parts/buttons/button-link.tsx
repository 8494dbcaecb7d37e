import { useId } from "preact/hooks";

import type { ButtonProps } from "./button";
import { Icon } from "./icon";

export type ButtonLinkProps = Pick<ButtonProps, "children" | "icon" | "look" | "why" | "little"> & {
  href: string;
};

/** A link styled as a button, for actions that have their own page. */
export function ButtonLink(props: ButtonLinkProps) {
  const { children, href, icon, look = "", why, little = false } = props;
  const id = useId();
  return (
    <a
      class={`button ${look} ${little ? "little" : ""}`}
      // A disabled link has no href, but stays focusable so that its tooltip can be shown.
      {...(why ? { role: "link", tabIndex: 0 } : { href })}
      aria-disabled={Boolean(why)}
      aria-describedby={why ? id : undefined}
    >
      {icon && <Icon name={icon} />}
      {children}
      {why && (
        <span id={id} class="why" aria-hidden="true">
          {why}
        </span>
      )}
    </a>
  );
}
