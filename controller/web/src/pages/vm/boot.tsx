// A VM's boot mode, boot order, boot disk and CD.

import { useState } from "preact/hooks";

import { currentVm } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { images } from "../../api/sources";
import type { Vm, VmChange } from "../../api/types";
import { isOff } from "../../api/vm-actions";
import { BOOT_MODES, bootChangeOf, bootFormOf, bootOrders, NEXT_BOOTS, orderInWords } from "../../lib/boot";
import { imageNames } from "../../lib/images";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { useEdit } from "../../parts/forms/edit";
import { Choice, TextField } from "../../parts/forms/field";
import { Facts, Panel } from "../../parts/layout/panel";
import { say } from "../../parts/feedback/toasts";
import { whyNoHotPlug } from "./hot-plug";

interface DialogProps {
  vm: Vm;
  onClose: () => void;
}

const requestOf = (vm: Vm, body: VmChange) => prepare("PATCH", "/vms/{vm}", { path: { vm: vm.name }, body });

async function update(vm: Vm, body: VmChange, done: string, ifMatch: string | null = null): Promise<void> {
  await requestOf(vm, body).send({ ifMatch });
  touch(`vm/${vm.name}`, "volume/");
  say(done);
}

const textOf = (options: readonly (readonly [string, string])[], value: string) =>
  options.find(([key]) => key === value)?.[1];

export function BootPanel({ vm }: { vm: Vm }) {
  const [open, setOpen] = useState<"cd" | "settings" | null>(null);
  const ejecting = useAction();
  const { spec } = vm;
  const { mode, once } = bootFormOf(spec);
  const denied = forbidden("vm-user", spec.labels);
  const whyNoChange = denied ?? whyNoHotPlug(vm);
  const canGetDrive = ["stopped", "failed", "pending"].includes(vm.state);
  const lacksDrive = spec.cd_drive || canGetDrive ? null : "The VM has no CD-ROM drive; stop it to add one";
  const eject = () => ejecting.run(() => update(vm, { cdrom: null }, `Ejecting the CD of ${vm.name}`));
  const actions = (
    <>
      <Button little why={whyNoChange ?? lacksDrive} onClick={() => setOpen("cd")}>
        Insert CD
      </Button>
      {spec.cdrom !== null && (
        <Button little why={whyNoChange} busy={ejecting.busy} onClick={eject}>
          Eject
        </Button>
      )}
      <Button little why={denied} onClick={() => setOpen("settings")}>
        Boot settings
      </Button>
    </>
  );
  return (
    <Panel title="Boot" actions={actions}>
      <Facts
        facts={[
          ["Mode", textOf(BOOT_MODES, mode)],
          ["Order", mode !== "direct" && orderInWords(spec.boot_order)],
          ["Boot disk", spec.boot_disk !== null && `volume ${spec.boot_disk}`],
          ["Next boot", once !== "" && textOf(NEXT_BOOTS, once)],
          ["CD", spec.cdrom ?? (spec.cd_drive ? "none" : "no drive")],
          ["CD problem", vm.cdrom_problem && <span class="text-warn">{vm.cdrom_problem.message}</span>],
          ["UEFI variables", spec.uefi_variables !== null && `volume ${spec.uefi_variables}`],
        ]}
      />
      {open === "cd" && <InsertDialog vm={vm} onClose={() => setOpen(null)} />}
      {open === "settings" && <BootDialog vm={vm} onClose={() => setOpen(null)} />}
    </Panel>
  );
}

function InsertDialog({ vm, onClose }: DialogProps) {
  const [cdrom, setCdrom] = useState("");
  const found = useLive(images).value ?? [];
  const submit = () => update(vm, { cdrom }, `Inserting ${cdrom} into ${vm.name}`);
  return (
    <FormDialog
      title={`Insert a CD into ${vm.name}`}
      submit="Insert"
      request={requestOf(vm, { cdrom })}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="ISO image"
        hint={vm.spec.cdrom !== null && `Replaces ${vm.spec.cdrom}`}
        value={cdrom}
        onValue={setCdrom}
        options={imageNames(found, "cd")}
        required
      />
    </FormDialog>
  );
}

function BootDialog({ vm, onClose }: DialogProps) {
  const {
    values: form,
    field,
    opened,
    changes,
    save,
  } = useEdit(vm, {
    reread: currentVm,
    valuesOf: ({ spec }) => bootFormOf(spec),
    changeOf: bootChangeOf,
  });
  const isOperator = forbidden("operator", vm.spec.labels) === null;
  return (
    <FormDialog
      title={`Boot settings of ${vm.name}`}
      submit="Save"
      why={Object.keys(changes).length === 0 ? "No changes to save" : null}
      request={requestOf(vm, changes)}
      onSubmit={() => save(({ ifMatch }) => update(vm, changes, `${vm.name} updated`, ifMatch))}
      onClose={onClose}
    >
      {isOperator && isOff(vm) ? (
        <Choice label="Boot mode" {...field("mode")} options={BOOT_MODES} />
      ) : (
        <p class="muted small">An operator can change the boot mode while the VM is stopped.</p>
      )}
      {isOperator && form.mode !== "direct" && (
        <Choice
          label="Boot order"
          {...field("order")}
          options={bootOrders(vm.spec.boot_order)}
          hint="Booting from the network needs UEFI"
        />
      )}
      {isOperator && opened.spec.boot_disk !== null && (
        <Choice
          label="Boot disk"
          {...field("disk")}
          options={vm.spec.disks.map(({ volume }) => [volume, volume] as const)}
        />
      )}
      {form.mode !== "direct" && <Choice label="Next boot" {...field("once")} options={NEXT_BOOTS} />}
    </FormDialog>
  );
}
