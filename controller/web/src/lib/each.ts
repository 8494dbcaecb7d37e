// Runs an action on many items with limited concurrency, and reports each result.

export interface Result<T> {
  item: T;
  /** Null on success. */
  error: unknown;
}

/** Runs `work` on all `items`, `parallel` at a time. Skips the remaining items once `stopped` fires. */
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
