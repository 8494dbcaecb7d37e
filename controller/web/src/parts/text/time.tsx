import { now } from "../../lib/clock";
import { instant, relative } from "../../lib/format";

/** Shows a relative time such as `3 min ago`, with the exact time as a tooltip. */
export function Ago({ ms }: { ms: number }) {
  return (
    <time class="nowrap" dateTime={new Date(ms).toISOString()} title={instant(ms)}>
      {relative(ms, now.value)}
    </time>
  );
}
