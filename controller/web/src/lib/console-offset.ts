// A console reader's position. The console is a byte log with absolute offsets, which continue
// across migrations and reset to 0 when the VM restarts.

export type Jump = { kind: "none" } | { kind: "lost"; bytes: number } | { kind: "restarted" };

export class ConsoleOffset {
  /** The next byte to read; null: nothing was read yet. */
  next: number | null = null;
  /** The run to which `next` belongs. With it, the controller detects a restart that the reader has missed. */
  epoch: number | null = null;

  /** Records the next offset that the controller announces, and detects gaps and restarts. */
  announce(offset: number, epoch: number | null = null): Jump {
    this.epoch = epoch;
    const before = this.next;
    this.next = offset;
    if (before === null || before === offset) return { kind: "none" };
    return offset > before ? { kind: "lost", bytes: offset - before } : { kind: "restarted" };
  }

  take(bytes: number): void {
    this.next = (this.next ?? 0) + bytes;
  }
}
