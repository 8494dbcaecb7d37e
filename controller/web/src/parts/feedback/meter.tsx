import "./meter.css";

import type { CopyProgress } from "../../api/types";
import { bytes, freeSpace, percent } from "../../lib/format";

export interface MeterProps {
  /** Name of the measured quantity, for screen readers. */
  label: string;
  value: number;
  max: number;
  /** The numbers with their unit. */
  text: string;
  /** Highlights the meter from 85 % on, for resources that must not fill up. */
  fills?: boolean;
}

export function Meter({ label, value, max, text, fills = false }: MeterProps) {
  const share = Math.min(100, percent(value, max));
  const tone = !fills || share < 85 ? "" : share < 95 ? "warn" : "bad";
  return (
    <div class={`meter ${tone}`}>
      <span class="nowrap">{text}</span>
      <div
        class="track"
        role="meter"
        aria-label={label}
        aria-valuenow={share}
        aria-valuemin={0}
        aria-valuemax={100}
        aria-valuetext={text}
      >
        <div class="bar" style={{ width: `${share}%` }} />
      </div>
    </div>
  );
}

export function CopyMeter({ label, progress }: { label: string; progress: CopyProgress }) {
  const { bytes_done: done, bytes_total: total } = progress;
  return <Meter label={label} value={done} max={total} text={`${bytes(done)} of ${bytes(total)}`} />;
}

export function SpaceMeter({ pool, size, free }: { pool: string; size: number; free: number }) {
  const text = freeSpace(free, size);
  if (size === 0) return <span class="muted">{text}</span>;
  return <Meter label={`Used space in ${pool}`} value={size - free} max={size} text={text} fills />;
}
