// The list of backup stores.

import { change } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { backupStores } from "../../api/sources";
import type { BackupStore } from "../../api/types";
import { usageText } from "../../lib/backups";
import { download } from "../../lib/download";
import { counted } from "../../lib/format";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { LiveTable } from "../../parts/tables/live-table";
import { Because } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { say } from "../../parts/feedback/toasts";
import { StoreCheckDialog } from "./store-check";
import { StoreDialog } from "./store-dialog";

export function StoresPanel() {
  const live = useLive(backupStores);
  const add = (
    <DialogButton
      little
      icon="plus"
      why={forbidden("admin")}
      dialog={(close) => <StoreDialog store={null} onClose={close} />}
    >
      Add a store
    </DialogButton>
  );
  return (
    <Panel title="Stores" flush actions={add}>
      <LiveTable
        live={live}
        empty="No backup stores."
        columns={["Store", "Used", "Cluster's state"]}
        wide={["Used"]}
        row={(store) => <Line key={store.name} store={store} />}
      />
    </Panel>
  );
}

function Line({ store }: { store: BackupStore }) {
  const { name, object_lock_days, cluster_backup_ms, cluster_backup_failure } = store;
  const path = { store: name };
  const why = forbidden("admin");
  const undeleting = useAction();
  const undelete = async () => {
    const { files, incomplete } = await change("POST", "/backup-stores/{store}/undelete", { path });
    touch("backups/");
    say(`Recovered ${counted(files, "file")}${incomplete ? "; repeat this for the rest" : ""}`);
  };
  const exportKey = async () => {
    const { recovery_key } = await change("POST", "/backup-stores/{store}/export-key", { path });
    download(`${name}-recovery.key`, new Blob([`${recovery_key}\n`]));
  };
  const confirmExport = (close: () => void) => (
    <Confirm
      title={`Export the recovery key of ${name}?`}
      submit="Download the key"
      loses="The key opens all backups in the store, and cannot be changed. The audit log records the export."
      onSubmit={exportKey}
      onClose={close}
    />
  );
  const removal = prepare("DELETE", "/backup-stores/{store}", { path });
  const remove = async () => {
    await removal.send();
    touch("backup-store/");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Remove the store ${name}?`}
      submit="Remove the store"
      loses="The cluster forgets the recovery key. The backups stay, but can be read only with your copy of the key."
      request={removal}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <tr>
      <th class="wrap">
        {name}
        <div class="small muted">
          {store.url}
          {store.read_only && ", read-only"}
          {store.append_only && ", append-only"}
          {object_lock_days !== null && `, locked for ${counted(object_lock_days, "day")}`}
        </div>
        {store.failure && (
          <div class="small">
            <Status tone="bad">failed:</Status> <Because reason={store.failure} />
          </div>
        )}
      </th>
      <td class="wide">{usageText(store.usage)}</td>
      <td class="wrap">
        <div>{cluster_backup_ms === null ? "not backed up" : <Ago ms={cluster_backup_ms} />}</div>
        {cluster_backup_failure && <Because reason={cluster_backup_failure} />}
      </td>
      <td class="number">
        <DialogButton
          little
          look="quiet"
          label={`Check ${name}`}
          why={why}
          dialog={(close) => <StoreCheckDialog store={name} onClose={close} />}
        >
          Check
        </DialogButton>
        {object_lock_days !== null && (
          <Button
            little
            look="quiet"
            label={`Undelete the files of ${name}`}
            why={why}
            busy={undeleting.busy}
            onClick={() => undeleting.run(undelete)}
          >
            Undelete
          </Button>
        )}
        <DialogButton
          little
          look="quiet"
          label={`Change ${name}`}
          why={why}
          dialog={(close) => <StoreDialog store={store} onClose={close} />}
        >
          Change
        </DialogButton>
        <DialogButton
          little
          look="quiet"
          label={`Export the key of ${name}`}
          why={why}
          dialog={confirmExport}
        >
          Key
        </DialogButton>
        <DialogButton little look="quiet" label={`Remove ${name}`} why={why} dialog={confirm}>
          Remove
        </DialogButton>
      </td>
    </tr>
  );
}
