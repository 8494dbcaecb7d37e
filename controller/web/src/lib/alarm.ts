/** Rings once, at the earliest of the times that it was set to since it rang last: many reasons make one call, and delay none. */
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
