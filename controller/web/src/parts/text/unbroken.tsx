// Browsers break lines at hyphens, and no CSS property prevents only that. So names get an element of their own.

import { type ComponentChildren, toChildArray } from "preact";

/** A name that stays on one line unless it is wider than the line. */
export function Name({ children }: { children: ComponentChildren }) {
  return <span class="name">{children}</span>;
}

/** A command or an option between backticks, as the cluster's messages have them. */
const COMMAND = /`((?:ctl|journalctl|systemctl|restic|drover-[a-z]+|--[a-z])[^`]*)`/;

/**
 * Keeps the words of a text together that look like names: those with a hyphen or a digit. Commands are shown as code.
 * Elements pass unchanged.
 */
export function unbroken(children: ComponentChildren): ComponentChildren {
  return toChildArray(children).map((child) => {
    if (typeof child !== "string") return child;
    return child
      .split(COMMAND)
      .map((part, index) => (index % 2 === 1 ? <code>{withNames(part)}</code> : withNames(part)));
  });
}

function withNames(text: string): ComponentChildren {
  return text.split(/(\s+)/).map((word) => (/^\W?[a-z].*[-\d]/.test(word) ? <Name>{word}</Name> : word));
}
