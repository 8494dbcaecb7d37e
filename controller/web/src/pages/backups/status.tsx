// Each VM's last good backup, as the cluster knows it without asking a store.

import { usePagedList } from "../../api/paged";
import type { BackupStatus } from "../../api/types";
import { backupState } from "../../lib/backups";
import { at } from "../../lib/path";
import { PagedTable } from "../../parts/tables/paged-table";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";

export function StatusTable() {
  const list = usePagedList("/backup-status", {}, "operation/");
  const head = (
    <tr>
      <th>VM</th>
      <th>State</th>
      <th>Last good backup</th>
      <th class="wide">Store</th>
      <th class="wide">Policies</th>
      <th class="wide">Verified</th>
    </tr>
  );
  return (
    <PagedTable
      label="Status of backups"
      noun="row"
      list={list}
      head={head}
      row={(status, position) => <Line key={position} status={status} position={position} />}
    />
  );
}

function Line({ status, position }: { status: BackupStatus; position: number }) {
  const { vm, uuid, vm_deleted, last_good, verified_ms, operation } = status;
  const { tone, word } = backupState(status);
  return (
    <tr aria-rowindex={position}>
      <th>
        <a href={vm_deleted ? at`/backups/vms/${uuid}` : at`/vms/${vm}`}>{vm}</a>
        {vm_deleted && <span class="muted"> (deleted)</span>}
      </th>
      <td>
        <Status tone={tone}>{word}</Status> {operation !== null && <a href="/operations">in progress</a>}
      </td>
      <td>{last_good ? <Ago ms={last_good.time_ms} /> : "none"}</td>
      <td class="wide">{status.store}</td>
      <td class="wide">{status.policies.join(", ")}</td>
      <td class="wide">{verified_ms !== null && <Ago ms={verified_ms} />}</td>
    </tr>
  );
}
