import { currentHost } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { labelChange, listed } from "../../lib/labels";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { useEdit } from "../../parts/forms/edit";
import { TextField } from "../../parts/forms/field";

/** The bridges that the cluster has added to a host, such as `lan=br0`. */
export function addedBridges({ bridges }: Host): string[] {
  return bridges.map((bridge) => `${bridge.network}=${bridge.interface}`);
}

export function BridgesButton({ host }: { host: Host }) {
  const dialog = (close: () => void) => <BridgesDialog host={host} onClose={close} />;
  return (
    <DialogButton little why={forbidden("admin")} dialog={dialog}>
      Change bridges
    </DialogButton>
  );
}

function BridgesDialog({ host, onClose }: { host: Host; onClose: () => void }) {
  const { field, changes, isEdited, save } = useEdit(host, {
    reread: currentHost,
    valuesOf: (shown) => ({ text: addedBridges(shown).join(", ") }),
    changeOf: (before, after) => labelChange(listed(before.text), listed(after.text)),
  });
  const request = prepare("PATCH", "/hosts/{host}/bridges", {
    path: { host: host.name },
    body: { bridges: changes },
  });
  const submit = async () => {
    await save(request.send);
    touch(`host/${host.name}`);
  };
  return (
    <FormDialog
      title={`Bridges of ${host.name}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>The host offers these in addition to the bridges in its agent's configuration.</p>
      <TextField
        label="Added bridges"
        hint="Such as lan=br0, dmz=eth2: a network, and an existing bridge or an interface without addresses"
        {...field("text")}
      />
    </FormDialog>
  );
}
