// The current time for display. Updated once a second while the tab is visible.

import { signal } from "@preact/signals";

export const now = signal(Date.now());

const tick = () => {
  if (document.visibilityState === "visible") now.value = Date.now();
};
setInterval(tick, 1000);
document.addEventListener("visibilitychange", tick);
