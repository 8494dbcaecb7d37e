// The backups that the stores contain. Reading them is slow, so it is repeated only when the cluster reports a change.

import { useEffect, useRef } from "preact/hooks";

import { touch, useLive } from "../../api/live";
import { backupStatuses, backupStatusOf, storedBackups } from "../../api/sources";
import type { VmBackup, VmBackupList } from "../../api/types";
import { bytes } from "../../lib/format";
import { at } from "../../lib/path";
import { Button } from "../../parts/buttons/button";
import { Loaded } from "../../parts/feedback/loaded";
import { Because, Notice } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { unbroken } from "../../parts/text/unbroken";
import { BackupActions } from "./actions";
import { BackupHealth } from "./health";

/** The backups of `vm`, or each VM's newest if null. They are read again when the cluster's status of them changes. */
function useStoredBackups(vm: string | null) {
  const live = useLive(storedBackups(vm));
  const statuses = useLive(vm === null ? backupStatuses : backupStatusOf(vm)).value;
  const version = statuses && JSON.stringify(statuses);
  const seen = useRef(version);
  useEffect(() => {
    if (seen.current !== null && seen.current !== version) touch("backups/");
    seen.current = version;
  }, [version]);
  return { live, statuses };
}

export function NewestBackupsPanel() {
  const { live } = useStoredBackups(null);
  return (
    <Panel title="Newest backup of each VM" flush>
      <Loaded live={live}>{(found) => <BackupTable found={found} />}</Loaded>
    </Panel>
  );
}

/** `vm` is a name or a UUID. */
export function StoredBackups({ vm }: { vm: string }) {
  const { live, statuses } = useStoredBackups(vm);
  return (
    <>
      {statuses?.map((status) => (
        <BackupHealth key={`${status.store} ${status.uuid}`} status={status} />
      ))}
      <Loaded live={live}>{(found) => <BackupTable found={found} />}</Loaded>
    </>
  );
}

function BackupTable({ found: { backups, problems, notes, incomplete } }: { found: VmBackupList }) {
  return (
    <>
      {problems.map((problem, index) => (
        <Notice key={index} tone="warn">
          <Because reason={problem} />
        </Notice>
      ))}
      {notes.map((note, index) => (
        <Notice key={index} tone="info">
          <Because reason={note} />
        </Notice>
      ))}
      {incomplete && (
        <Notice
          tone="info"
          actions={
            <Button little onClick={() => touch("backups/")}>
              Continue
            </Button>
          }
        >
          The list is incomplete.
        </Notice>
      )}
      {backups.length === 0 ? (
        <p class="nothing">No backups found.</p>
      ) : (
        <table>
          <thead>
            <tr>
              <th>Backup</th>
              <th class="wide">Store</th>
              <th class="wide">Consistency</th>
              <th class="wide">Added</th>
              <th>
                <span class="for-readers">Actions</span>
              </th>
            </tr>
          </thead>
          <tbody>
            {backups.map((backup) => (
              <Line key={`${backup.store} ${backup.uuid} ${backup.id}`} backup={backup} />
            ))}
          </tbody>
        </table>
      )}
    </>
  );
}

function Line({ backup }: { backup: VmBackup }) {
  return (
    <tr>
      <th class="wrap">
        <a href={at`/backups/vms/${backup.uuid}`}>
          {backup.vm}@{backup.id}
        </a>
        <div class="small muted">
          <Ago ms={backup.time_ms} />
          {backup.policy !== null && `, policy ${backup.policy}`}
          {backup.protected && ", protected"}
          {backup.excluded.length > 0 && `, without ${backup.excluded.join(", ")}`}
        </div>
        {backup.damage && (
          <div class="small">
            <Status tone="bad">damaged:</Status> {unbroken(backup.damage.message)}
          </div>
        )}
        {backup.warnings.map(({ message }) => (
          <div key={message} class="small text-warn">
            {unbroken(message)}
          </div>
        ))}
      </th>
      <td class="wide">{backup.store}</td>
      <td class="wide">{backup.consistency}</td>
      <td class="wide">{bytes(backup.bytes_stored)}</td>
      <td class="number">
        <BackupActions backup={backup} />
      </td>
    </tr>
  );
}
