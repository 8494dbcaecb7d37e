// Where a reader of a console is. The console is a log of bytes with absolute offsets, which a migration carries along; a VM that
// starts anew begins at 0 again.

export type Jump = { kind: "none" } | { kind: "lost"; bytes: number } | { kind: "restarted" };

export class ConsoleOffset {
  /** The next byte to read; null: nothing was read yet. */
  next: number | null = null;

  /** The controller says which byte comes next. */
  announce(offset: number): Jump {
    const before = this.next;
    this.next = offset;
    if (before === null || before === offset) return { kind: "none" };
    return offset > before ? { kind: "lost", bytes: offset - before } : { kind: "restarted" };
  }

  take(bytes: number): void {
    this.next = (this.next ?? 0) + bytes;
  }
}
