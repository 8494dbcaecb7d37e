/** A timer that fires once, at the earliest requested time. It coalesces requests without delaying any. */
export class Alarm {
  private timer: ReturnType<typeof setTimeout> | undefined;
  private dueMs = Infinity;

  constructor(private readonly ring: () => void) {}

  set(inMs: number): void {
    const dueMs = performance.now() + inMs;
    if (dueMs >= this.dueMs) return;
    clearTimeout(this.timer);
    this.dueMs = dueMs;
    this.timer = setTimeout(() => {
      this.dueMs = Infinity;
      this.ring();
    }, inMs);
  }

  clear(): void {
    clearTimeout(this.timer);
    this.dueMs = Infinity;
  }
}
