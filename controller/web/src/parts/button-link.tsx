import { useId } from "preact/hooks";

import type { ButtonProps } from "./button";
import { Icon } from "./icon";

export type ButtonLinkProps = Pick<ButtonProps, "children" | "icon" | "look" | "why" | "little"> & {
  href: string;
};

/** A link that looks like the buttons beside it, because it leads to where something is done. */
export function ButtonLink(props: ButtonLinkProps) {
  const { children, href, icon, look = "", why, little = false } = props;
  const id = useId();
  return (
    <a
      class={`button ${look} ${little ? "little" : ""}`}
      // Without an address it is no link, but can still be reached and explained.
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
