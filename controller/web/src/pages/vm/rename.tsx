import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Vm } from "../../api/types";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { RenameDialog } from "../../parts/dialogs/rename-dialog";

const HINT = "The VM keeps its snapshots, disks and addresses";

export function RenameButton({ vm }: { vm: Vm }) {
  const isStopped = vm.state === "stopped" || vm.state === "failed";
  const why = forbidden("operator", vm.spec.labels) ?? (isStopped ? null : "Only stopped VMs can be renamed");
  const requestOf = (name: string) =>
    prepare("POST", "/vms/{vm}/rename", { path: { vm: vm.name }, body: { name } });
  const follow = (name: string) => {
    navigate(at`/vms/${name}`, { replace: true });
    touch(`vm/${name}`);
  };
  return (
    <DialogButton
      why={why}
      dialog={(close) => (
        <RenameDialog name={vm.name} hint={HINT} requestOf={requestOf} onRenamed={follow} onClose={close} />
      )}
    >
      Rename
    </DialogButton>
  );
}
