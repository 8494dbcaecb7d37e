// The settings that a VM reads when it boots.

import { useLive } from "../../api/live";
import { images } from "../../api/sources";
import type { Vm } from "../../api/types";
import { imageNames } from "../../lib/images";
import type { VmForm } from "../../lib/vm-change";
import { Check, TextArea, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";

export interface BootFieldsProps {
  vm: Vm;
  form: VmForm;
  set: <K extends keyof VmForm>(name: K) => (value: VmForm[K]) => void;
}

export function BootFields({ vm, form, set }: BootFieldsProps) {
  const found = useLive(images).value ?? [];
  return (
    <Folded title="Kernel and cloud-init">
      <TextField
        label="Kernel"
        hint="Leave empty to boot from the first disk"
        value={form.kernel}
        onValue={set("kernel")}
        options={imageNames(found, "kernel")}
      />
      <TextField
        label="Initrd"
        hint="Requires a kernel"
        value={form.initrd}
        onValue={set("initrd")}
        options={imageNames(found, "initrd")}
      />
      <TextField label="Command line" value={form.cmdline} onValue={set("cmdline")} />
      <Check checked={form.hasSeedDisk} onValue={set("hasSeedDisk")}>
        Seed disk for cloud-init
      </Check>
      {form.hasSeedDisk && <CloudInitFields vm={vm} form={form} set={set} />}
    </Folded>
  );
}

function CloudInitFields({ vm, form, set }: BootFieldsProps) {
  const current = vm.spec.cloud_init;
  return (
    <>
      <p class="muted small">
        After a change of SSH keys, user data or network configuration, cloud-init sets the guest up again, by
        default with new SSH host keys.
      </p>
      <TextField label="Hostname" placeholder={vm.name} value={form.hostname} onValue={set("hostname")} />
      <TextArea
        label="SSH keys"
        hint="Public keys, one per line. A key that you remove here stays authorized in the guest"
        value={form.sshKeys}
        onValue={set("sshKeys")}
      />
      <Replacement
        noun="user data"
        exists={current !== null && current.user_data_bytes > 0}
        value={form.userData}
        onValue={set("userData")}
      />
      <Replacement
        noun="network configuration"
        exists={current?.own_network_config ?? false}
        value={form.networkConfig}
        onValue={set("networkConfig")}
      />
    </>
  );
}

interface ReplacementProps {
  noun: string;
  exists: boolean;
  /** Empty text keeps the current value; null removes it. */
  value: string | null;
  onValue: (value: string | null) => void;
}

/** Field that replaces or removes a write-only text setting. */
function Replacement({ noun, exists, value, onValue }: ReplacementProps) {
  return (
    <>
      {exists && (
        <Check checked={value === null} onValue={(removes) => onValue(removes ? null : "")}>
          Remove the {noun}
        </Check>
      )}
      {value !== null && (
        <TextArea
          label={`New ${noun}`}
          hint={exists && `Leave empty to keep the current ${noun}`}
          value={value}
          onValue={onValue}
        />
      )}
    </>
  );
}
