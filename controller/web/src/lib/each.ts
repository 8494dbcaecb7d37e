// The same for many: some at a time, each with a result of its own.

export interface Result<T> {
  item: T;
  /** Null: it succeeded. */
  error: unknown;
}

/** Does `work` for all of `items`, `parallel` at a time. Those that have not begun when `stopped` fires are left out. */
export async function forEach<T>(
  items: readonly T[],
  parallel: number,
  work: (item: T) => Promise<unknown>,
  report: (result: Result<T>) => void,
  stopped?: AbortSignal,
): Promise<void> {
  const waiting = items.values();
  const worker = async () => {
    for (const item of waiting) {
      if (stopped?.aborted) return;
      try {
        await work(item);
        report({ item, error: null });
      } catch (error) {
        report({ item, error });
      }
    }
  };
  await Promise.all(Array.from({ length: parallel }, worker));
}
