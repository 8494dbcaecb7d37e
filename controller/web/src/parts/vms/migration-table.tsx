import type { Migration } from "../../api/types";
import { micros, millis } from "../../lib/format";
import { copiedPercent, routeInWords } from "../../lib/migration";
import { at } from "../../lib/path";
import { migrationState } from "../../lib/states";
import { Status } from "../feedback/status";
import { Ago } from "../text/time";
import { unbroken } from "../text/unbroken";

/** `withVm` adds a VM column, for migrations of several VMs. */
export function MigrationTable({
  migrations,
  withVm = false,
}: {
  migrations: Migration[];
  withVm?: boolean;
}) {
  return (
    <table>
      <thead>
        <tr>
          <th>Migration</th>
          {withVm && <th>VM</th>}
          <th>State</th>
          <th class="wide">From → to</th>
          <th class="wide">Duration</th>
          <th>Blackout</th>
          <th class="wide">Started</th>
        </tr>
      </thead>
      <tbody>
        {migrations.map((migration) => (
          <Line key={migration.id} migration={migration} withVm={withVm} />
        ))}
      </tbody>
    </table>
  );
}

function Line({ migration, withVm }: { migration: Migration; withVm: boolean }) {
  const { id, vm, phase, receipt, progress, reason, created_ms } = migration;
  const { tone, word } = migrationState(phase);
  const share = progress && copiedPercent(progress);
  return (
    <tr>
      <th>
        <a href={at`/migrations/${id}`}>{id}</a>
      </th>
      {withVm && (
        <td class="wrap">
          <a href={at`/vms/${vm}`}>{vm}</a>
        </td>
      )}
      <td class="wrap">
        <Status tone={tone}>
          {word}
          {share !== null && ` ${share} %`}
        </Status>
        {reason && <div class="small muted">{unbroken(reason.message)}</div>}
      </td>
      <td class="wide wrap">{unbroken(routeInWords(migration))}</td>
      <td class="wide nowrap">{receipt && millis(receipt.total_ms)}</td>
      <td class="nowrap">{receipt && micros(receipt.blackout_us.total)}</td>
      <td class="wide">
        <Ago ms={created_ms} />
      </td>
    </tr>
  );
}
