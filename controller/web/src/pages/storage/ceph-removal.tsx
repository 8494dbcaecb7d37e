// Starts and cancels the removal of a disk. Requests name its UUID, because Ceph reuses OSD numbers.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { CephDaemon } from "../../api/types";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check, Choice } from "../../parts/forms/field";
import { say } from "../../parts/feedback/toasts";

const MODES = [
  ["copy", "copy it to other disks first"],
  ["lost", "the disk is dead: rely on the other copies"],
  ["abandon_data", "the disk is dead: give up data without another copy"],
] as const;

type Mode = (typeof MODES)[number][0];

const LOSSES: Record<Mode, string> = {
  copy: "Ceph copies the data to other disks, and then no longer uses this one. The disk is not erased.",
  lost: "The data has one copy less until Ceph can rebuild it. The disk cannot return with its data.",
  abandon_data: "Data that only this disk has is lost permanently. This can damage every volume on Ceph.",
};

const pathOf = ({ host, id }: CephDaemon) => ({ host: host ?? "", disk: id });

export function DiskActions({ disk }: { disk: CephDaemon }) {
  const { name, host, phase, up } = disk;
  const cancelling = useAction();
  const why = forbidden("admin") ?? (host === null ? "The disk's host is unknown: use ctl" : null);
  const cancel = async () => {
    await change("POST", "/hosts/{host}/ceph-disks/{disk}/cancel-removal", { path: pathOf(disk) });
    touch("ceph/");
  };
  // A disk that dies during its removal can still be declared lost.
  const offersRemoval = phase === "leaving" ? up === false : phase !== "purging";
  return (
    <>
      {offersRemoval && (
        <DialogButton
          little
          look="quiet"
          label={`Remove ${name}`}
          why={why}
          dialog={(close) => <ConfirmRemoval disk={disk} onClose={close} />}
        >
          Remove
        </DialogButton>
      )}
      {phase === "leaving" && (
        <Button
          little
          look="quiet"
          label={`Cancel removal of ${name}`}
          why={why}
          busy={cancelling.busy}
          onClick={() => cancelling.run(cancel, `The removal of ${name} is cancelled`)}
        >
          Cancel removal
        </Button>
      )}
    </>
  );
}

function ConfirmRemoval({ disk, onClose }: { disk: CephDaemon; onClose: () => void }) {
  const [chosen, setChosen] = useState<Mode>("copy");
  const [acceptsLoss, setAcceptsLoss] = useState(false);
  const mode = disk.up ? "copy" : chosen;
  const abandons = mode === "abandon_data";
  const path = pathOf(disk);
  const remove = async () => {
    const query = { ...(mode !== "copy" && { lost: true }), ...(abandons && { abandon_data: true }) };
    await change("DELETE", "/hosts/{host}/ceph-disks/{disk}", { path, query });
    touch("ceph/");
    say(`${disk.name} is being removed`);
  };
  return (
    <Confirm
      title={`Remove ${disk.name} on ${path.host} from Ceph?`}
      submit={`Remove ${disk.name}`}
      loses={LOSSES[mode]}
      why={abandons && !acceptsLoss ? "Accept the loss of data first" : null}
      onSubmit={remove}
      onClose={onClose}
    >
      {!disk.up && <Choice label="Data on the disk" value={chosen} onValue={setChosen} options={MODES} />}
      {abandons && (
        <Check checked={acceptsLoss} onValue={setAcceptsLoss}>
          I accept that volumes may lose data
        </Check>
      )}
    </Confirm>
  );
}
