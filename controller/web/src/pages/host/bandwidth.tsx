import { useState } from "preact/hooks";

import { currentHost } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { byField, useEdit } from "../../parts/forms/edit";
import { TextField } from "../../parts/forms/field";

export function BandwidthButton({ host }: { host: Host }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <Button little why={forbidden("admin")} onClick={() => setOpen(true)}>
        Limit bandwidth
      </Button>
      {isOpen && <BandwidthDialog host={host} onClose={() => setOpen(false)} />}
    </>
  );
}

function BandwidthDialog({ host, onClose }: { host: Host; onClose: () => void }) {
  const { field, changes, isEdited, save } = useEdit(host, {
    reread: currentHost,
    valuesOf: (shown) => ({ text: String(shown.migration_bandwidth_mib_s ?? "") }),
    changeOf: byField(({ text }: { text: string }) => ({ bandwidth_mib_s: Number(text) })),
  });
  const request = prepare("POST", "/hosts/{host}/migration-bandwidth", {
    path: { host: host.name },
    body: { bandwidth_mib_s: changes.bandwidth_mib_s ?? 0 },
  });
  const submit = async () => {
    await save(request.send);
    touch(`host/${host.name}`);
  };
  return (
    <FormDialog
      title={`Migration bandwidth of ${host.name}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Bandwidth limit, MiB/s"
        hint="All migrations that leave the host share this limit, and so do all that arrive. It also applies to running migrations"
        type="number"
        min={0}
        placeholder="no limit"
        {...field("text")}
      />
    </FormDialog>
  );
}
