// Excludes a disk from backups, or includes it again.

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { backupStores, volume as volumeSource } from "../../api/sources";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";

/** Renders nothing while the cluster has no backup store. */
export function DiskBackupButton({ volume }: { volume: string }) {
  const stores = useLive(backupStores).value ?? [];
  const found = useLive(volumeSource(volume, 30_000)).value;
  const including = useAction();
  if (stores.length === 0 || !found) return null;
  const shared = { little: true, look: "quiet", why: forbidden("admin") } as const;
  const requestOf = (excluded: boolean) =>
    prepare("POST", "/volumes/{volume}/backup", { path: { volume }, body: { excluded } });
  const set = async (excluded: boolean) => {
    await requestOf(excluded).send();
    touch(`volume/${volume}`);
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Exclude ${volume} from backups?`}
      submit="Exclude"
      loses="New backups lack this disk, so its data cannot be restored from them."
      request={requestOf(true)}
      onSubmit={() => set(true)}
      onClose={close}
    />
  );
  return found.backup_excluded ? (
    <Button
      {...shared}
      label={`Include in backups: ${volume}`}
      busy={including.busy}
      onClick={() => including.run(() => set(false))}
    >
      Include in backups
    </Button>
  ) : (
    <DialogButton {...shared} label={`Exclude ${volume} from backups`} dialog={confirm}>
      Exclude
    </DialogButton>
  );
}
