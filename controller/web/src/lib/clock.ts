// The time as pages show it: it goes on once a second, and only while somebody can see it.

import { signal } from "@preact/signals";

export const now = signal(Date.now());

const tick = () => {
  if (document.visibilityState === "visible") now.value = Date.now();
};
setInterval(tick, 1000);
document.addEventListener("visibilitychange", tick);
