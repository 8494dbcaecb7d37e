// A new VM from an image, a volume, a CD or a kernel.

import { useState } from "preact/hooks";

import { useLive } from "../../api/live";
import { forbidden, labelsOfNewVm } from "../../api/session";
import { hosts, images, networks, volumes } from "../../api/sources";
import { BOOT_MODES } from "../../lib/boot";
import { imageNames } from "../../lib/images";
import { listed } from "../../lib/labels";
import { EMPTY_VM, type NewVmForm } from "../../lib/new-vm";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { useAction } from "../../parts/action";
import { Button } from "../../parts/button";
import { Check, Choice, TextArea, TextField } from "../../parts/field";
import { Folded } from "../../parts/folded";
import { Problem } from "../../parts/notice";
import { Page } from "../../parts/page";
import { Panel } from "../../parts/panel";
import { SizeField } from "../../parts/size-field";
import { Status } from "../../parts/status";
import { createVm } from "./create";

const BOOTS = [
  ["image", "a copy of a disk image"],
  ["volume", "an existing volume"],
  ["cdrom", "an installer's CD, with an empty disk"],
  ["kernel", "a kernel, without a disk"],
] as const;

const RESTARTS = [
  ["on-failure", "on failure, also on another host (highly available)"],
  ["never", "never"],
] as const;

export function NewVmPage() {
  const [form, setForm] = useState<NewVmForm>({ ...EMPTY_VM, labels: labelsOfNewVm().join() });
  const [step, setStep] = useState("");
  const creating = useAction({ quiet: true });
  const set =
    <K extends keyof NewVmForm>(name: K) =>
    (value: NewVmForm[K]) =>
      setForm({ ...form, [name]: value });
  const submit = async (event: SubmitEvent) => {
    event.preventDefault();
    if (await creating.run(() => createVm(form, setStep))) navigate(at`/vms/${form.name}`);
  };
  return (
    <Page title="New VM" parent={["/vms", "VMs"]}>
      <form class="stack" onSubmit={submit}>
        <div class="columns">
          <Panel title="VM">
            <div class="stack">
              <TextField
                label="Name"
                hint="Lower-case letters, digits and -"
                value={form.name}
                onValue={set("name")}
                required
              />
              <TextField
                label="vCPUs"
                type="number"
                min={1}
                max={32}
                value={form.vcpus}
                onValue={set("vcpus")}
                required
              />
              <SizeField
                label="Memory"
                unit="MiB"
                minMib={16}
                value={form.memoryMib}
                onValue={set("memoryMib")}
              />
              <Choice
                label="Restart policy"
                value={form.restart}
                onValue={set("restart")}
                options={RESTARTS}
              />
            </div>
          </Panel>
          <Panel title="Disk and network">
            <div class="stack">
              <Choice label="Boots from" value={form.boot} onValue={set("boot")} options={BOOTS} />
              <BootFields form={form} set={set} />
              {form.boot !== "kernel" && (
                <Choice label="Boot mode" value={form.mode} onValue={set("mode")} options={BOOT_MODES} />
              )}
              <NetworkField value={form.network} onValue={set("network")} />
            </div>
          </Panel>
        </div>
        <Folded title="First login and labels">
          <TextArea
            label="SSH keys"
            hint="Public keys that may log in, one per line. Cloud images have no default password"
            value={form.sshKeys}
            onValue={set("sshKeys")}
          />
          <TextArea
            label="User data for cloud-init"
            hint="#cloud-config or a script. Operators of the VM can read it"
            value={form.userData}
            onValue={set("userData")}
          />
          <TextField
            label="Labels"
            hint="KEY=VALUE, separated by commas"
            value={form.labels}
            onValue={set("labels")}
          />
        </Folded>
        {creating.error && <Problem error={creating.error} />}
        <div class="row">
          <Button
            type="submit"
            look="main"
            why={forbidden("operator", listed(form.labels))}
            busy={creating.busy}
          >
            Create
          </Button>
          <Check checked={form.start} onValue={set("start")}>
            Start the VM
          </Check>
          <span role="status">
            {creating.busy && <Status tone="busy">{step}. Keep this page open</Status>}
          </span>
        </div>
      </form>
    </Page>
  );
}

interface FieldsProps {
  form: NewVmForm;
  set: <K extends keyof NewVmForm>(name: K) => (value: NewVmForm[K]) => void;
}

function BootFields({ form, set }: FieldsProps) {
  const found = useLive(images).value ?? [];
  const free = (useLive(volumes).value ?? []).filter(({ vms }) => vms.length === 0);
  const pools = new Set((useLive(hosts).value ?? []).flatMap((host) => host.pools));
  const newVolume = (
    <>
      <SizeField label="Size" unit="GiB" value={form.sizeMib} onValue={set("sizeMib")} />
      <TextField label="Pool" value={form.pool} onValue={set("pool")} options={[...pools]} required />
    </>
  );
  switch (form.boot) {
    case "image":
      return (
        <>
          <TextField
            label="Image"
            value={form.image}
            onValue={set("image")}
            options={imageNames(found, "disk")}
            required
          />
          {newVolume}
        </>
      );
    case "cdrom":
      return (
        <>
          <TextField
            label="ISO image"
            value={form.cdrom}
            onValue={set("cdrom")}
            options={imageNames(found, "cd")}
            required
          />
          {newVolume}
        </>
      );
    case "volume":
      return (
        <TextField
          label="Volume"
          value={form.volume}
          onValue={set("volume")}
          options={free.map(({ name }) => name)}
          required
        />
      );
    case "kernel":
      return (
        <>
          <TextField
            label="Kernel"
            value={form.kernel}
            onValue={set("kernel")}
            options={imageNames(found, "kernel")}
            required
          />
          <TextField label="Command line" value={form.cmdline} onValue={set("cmdline")} />
        </>
      );
  }
}

function NetworkField({ value, onValue }: { value: string; onValue: (value: string) => void }) {
  const found = useLive(networks).value ?? [];
  return (
    <TextField
      label="Network"
      hint="Leave empty for no network"
      value={value}
      onValue={onValue}
      options={found.map(({ name }) => name)}
    />
  );
}
