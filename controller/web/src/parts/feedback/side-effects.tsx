// Side effects: what a change does beyond the object that it names. Later controllers add kinds, so all look alike.

import "./side-effects.css";

import { useEffect } from "preact/hooks";

import { dismissSideEffects, keyOf, sideEffects } from "../../api/side-effects";
import type { SideEffect } from "../../api/types";
import { Button } from "../buttons/button";
import { unbroken } from "../text/unbroken";
import { Notice } from "./notice";

/** The subjects are not links, because many of them no longer exist. */
export function SideEffectList({ effects }: { effects: readonly SideEffect[] }) {
  if (effects.length === 0) return null;
  return (
    <ul class="side-effects" aria-label="Side effects">
      {effects.map((effect) => {
        const more = effect.subject_count - effect.subjects.length;
        return (
          <li key={keyOf(effect)}>
            {unbroken(effect.message)}
            <div class="small">
              {effect.subjects.join(", ")}
              {more > 0 && ` and ${more} more`}
            </div>
          </li>
        );
      })}
    </ul>
  );
}

/** Shows the effects of the user's changes on every page, until the user dismisses them or logs out. */
export function SideEffectNotice() {
  const effects = sideEffects.value;
  useEffect(() => dismissSideEffects, []);
  return (
    <div class="side-effect-notice" aria-live="polite">
      {effects.length > 0 && (
        <Notice
          tone="warn"
          actions={
            <Button little label="Dismiss the side effects" onClick={dismissSideEffects}>
              Dismiss
            </Button>
          }
        >
          <strong>Your changes have side effects</strong>
          <SideEffectList effects={effects} />
        </Notice>
      )}
    </div>
  );
}
