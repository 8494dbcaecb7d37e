import "./notice.css";

import type { ComponentChildren } from "preact";

import type { ApiError } from "../../api/errors";
import type { Reason } from "../../api/types";
import { unbroken } from "../text/unbroken";

export interface NoticeProps {
  tone: "good" | "info" | "warn" | "bad";
  children: ComponentChildren;
  /** Buttons and links beside the text. */
  actions?: ComponentChildren;
}

export function Notice({ tone, children, actions }: NoticeProps) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : undefined}>
      <div>{unbroken(children)}</div>
      {actions}
    </div>
  );
}

/** Shows a reason from the cluster with its error code, which users can look up in the manual. */
export function Because({ reason }: { reason: Reason }) {
  return (
    <span class="wrap">
      {unbroken(reason.message)} <code class="muted">{reason.code}</code>
    </span>
  );
}

export function Problem({ error }: { error: ApiError }) {
  return (
    <Notice tone="bad">
      <Because reason={error} />
      {error.requestId && <div class="small muted">request {error.requestId}</div>}
    </Notice>
  );
}
