// Tests a backup store from the leader and from every host.

import { useEffect, useState } from "preact/hooks";

import { change, readAll } from "../../api/client";
import { type ApiError, errorOf } from "../../api/errors";
import type { HostChecks } from "../../api/types";
import { forEach } from "../../lib/each";
import { counted } from "../../lib/format";
import { Button } from "../../parts/buttons/button";
import { Dialog } from "../../parts/dialogs/dialog";
import { Notice, Problem } from "../../parts/feedback/notice";
import { Name, unbroken } from "../../parts/text/unbroken";

const PARALLEL = 8;

async function checkEverywhere(store: string, signal: AbortSignal, report: (found: HostChecks) => void) {
  const hosts = await readAll("/hosts", { signal });
  await forEach(
    [null, ...hosts.map(({ name }) => name)],
    PARALLEL,
    (host) =>
      change("POST", "/backup-stores/{store}/check", { path: { store }, query: { host }, signal }).then(
        report,
      ),
    ({ item, error }) => {
      if (error === null) return;
      const { message } = errorOf(error);
      report({
        host: item ?? "leader",
        checks: [{ check: "request", result: "failed", message, remedy: null }],
      });
    },
    signal,
  );
}

export function StoreCheckDialog({ store, onClose }: { store: string; onClose: () => void }) {
  const [results, setResults] = useState<HostChecks[]>([]);
  const [isDone, setDone] = useState(false);
  const [error, setError] = useState<ApiError | null>(null);
  useEffect(() => {
    const closing = new AbortController();
    checkEverywhere(store, closing.signal, (found) => setResults((earlier) => [...earlier, found])).then(
      () => setDone(true),
      (caught: unknown) => setError(errorOf(caught)),
    );
    return () => closing.abort();
  }, [store]);
  const passed = results.filter(({ checks }) => checks.every(({ result }) => result === "ok"));
  const problems = results.flatMap(({ host, checks }) =>
    checks.filter(({ result }) => result !== "ok").map((check) => ({ ...check, host })),
  );
  return (
    <Dialog title={`Check of the store ${store}`} onClose={onClose}>
      {error ? (
        <Problem error={error} />
      ) : (
        <p role="status">
          {isDone
            ? `${passed.length} of ${counted(results.length, "machine")} passed all checks.`
            : `Checked ${counted(results.length, "machine")} so far…`}
        </p>
      )}
      {problems.map(({ host, check, result, message, remedy }, index) => (
        <Notice key={index} tone={result === "failed" ? "bad" : "warn"}>
          <span class="wrap">
            <Name>{host},</Name> {check}: {unbroken(message)} {remedy !== null && <code>{remedy}</code>}
          </span>
        </Notice>
      ))}
      <footer>
        <Button onClick={onClose}>Close</Button>
      </footer>
    </Dialog>
  );
}
