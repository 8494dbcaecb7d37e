import { useState } from "preact/hooks";

import { currentVm } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { hosts } from "../../api/sources";
import type { Vm } from "../../api/types";
import { isOff } from "../../api/vm-actions";
import { availabilityOf, RESTARTS } from "../../lib/availability";
import { bytes, counted, mib } from "../../lib/format";
import { policyInWords } from "../../lib/migration-policy";
import { changeOf, formOf, type VmForm } from "../../lib/vm-change";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { useEdit } from "../../parts/forms/edit";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { LabelsField } from "../../parts/forms/labels-field";
import { MigrationPolicyFields } from "../../parts/vms/migration-policy-fields";
import { Facts, Panel } from "../../parts/layout/panel";
import { SizeField } from "../../parts/forms/size-field";
import { say } from "../../parts/feedback/toasts";
import { BootFields } from "./boot-fields";
import { RulesField } from "./rules-field";

const PRIORITIES = [
  ["high", "high: started first after the loss of a host"],
  ["normal", "normal"],
  ["low", "low"],
] as const;

const CPU_PROFILES = [
  ["cluster", "cluster: features common to all hosts"],
  ["baseline", "baseline: x86-64-v2, limited to the host's features"],
  ["x86-64-v2", "x86-64-v2"],
  ["x86-64-v3", "x86-64-v3"],
  ["host", "host: all features of the host"],
] as const;

export function SettingsPanel({ vm }: { vm: Vm }) {
  const [isOpen, setOpen] = useState(false);
  const { spec } = vm;
  const edit = (
    <Button little why={forbidden("operator", spec.labels)} onClick={() => setOpen(true)}>
      Change
    </Button>
  );
  return (
    <Panel title="Settings" actions={edit}>
      <Facts
        facts={[
          ["Size", `${counted(spec.vcpus, "vCPU")}, ${mib(spec.memory_mib)}`],
          ["Hot-add limit", spec.max_vcpus !== null && counted(spec.max_vcpus, "vCPU")],
          ["Restart policy", `${spec.restart} (${availabilityOf(vm)})`],
          ["Autostart", spec.autostart && "yes"],
          ["Guest agent", !spec.guest_agent && "no port"],
          ["Priority", spec.priority !== "normal" && spec.priority],
          ["Pinned to host", spec.host],
          ["Placement", spec.rules.join(", ")],
          ["Migration policy", policyInWords(spec.migration_policy)],
          ["Protected", spec.protected && "from deletion and restores"],
          ["Labels", spec.labels.join(", ")],
          ["Kernel", spec.kernel ?? (spec.boot === "direct" && "from its first disk")],
          ["Initrd", spec.initrd],
          ["Command line", spec.cmdline && <code>{spec.cmdline}</code>],
          ["CPU profile", spec.cpu_profile],
          ["cloud-init", spec.cloud_init && cloudInitSummary(spec.cloud_init)],
        ]}
      />
      {isOpen && <SettingsDialog vm={vm} onClose={() => setOpen(false)} />}
    </Panel>
  );
}

function cloudInitSummary(cloud: NonNullable<Vm["spec"]["cloud_init"]>): string {
  const parts = [
    cloud.hostname !== null && `hostname ${cloud.hostname}`,
    counted(cloud.ssh_keys.length, "SSH key"),
    cloud.user_data_bytes > 0 && `${bytes(cloud.user_data_bytes)} of user data`,
    cloud.own_network_config && "custom network configuration",
  ];
  return parts.filter(Boolean).join(", ");
}

function SettingsDialog({ vm, onClose }: { vm: Vm; onClose: () => void }) {
  const {
    values: form,
    field,
    opened,
    changes,
    isEdited,
    save,
  } = useEdit(vm, {
    reread: currentVm,
    valuesOf: formOf,
    changeOf: (_, after, shown) => changeOf(shown, after),
  });
  const known = useLive(hosts).value ?? [];
  const set = <K extends keyof VmForm>(name: K) => field(name).onValue;
  const isStopped = isOff(vm);
  const request = prepare("PATCH", "/vms/{vm}", { path: { vm: vm.name }, body: changes });
  const submit = async () => {
    await save(request.send);
    touch(`vm/${vm.name}`);
    say(`${vm.name} updated`);
  };
  return (
    <FormDialog
      title={`Settings of ${vm.name}`}
      submit="Save"
      why={isEdited ? null : "No changes to save"}
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      {isStopped && (
        <div class="columns">
          <TextField
            label="vCPUs"
            type="number"
            min={1}
            max={128}
            value={form.vcpus}
            onValue={set("vcpus")}
          />
          <SizeField
            label="Memory"
            unit="MiB"
            minMib={16}
            value={form.memoryMib}
            onValue={set("memoryMib")}
          />
        </div>
      )}
      {isStopped && (
        <TextField
          label="Hot-add limit"
          type="number"
          min={Number(form.vcpus)}
          max={128}
          hint="Optional. vCPUs can be added up to this number while the VM runs."
          value={form.maxVcpus}
          onValue={set("maxVcpus")}
        />
      )}
      {isStopped && (
        <Choice
          label="CPU profile"
          value={form.cpuProfile}
          onValue={set("cpuProfile")}
          options={CPU_PROFILES}
        />
      )}
      {isStopped && (
        <Check checked={form.guestAgent} onValue={set("guestAgent")}>
          Port for qemu-guest-agent
        </Check>
      )}
      {isStopped && <BootFields vm={vm} form={form} set={set} />}
      {!isStopped && (
        <p class="muted small">
          Size, CPU profile, kernel, initrd, command line and cloud-init can be changed only while the VM is
          stopped. A VM with a hot-add limit can get more vCPUs while it runs.
        </p>
      )}
      {!isStopped && vm.spec.max_vcpus !== null && (
        <TextField
          label="vCPUs"
          type="number"
          min={opened.spec.vcpus}
          max={vm.spec.max_vcpus}
          hint="Added vCPUs can be removed only while the VM is stopped."
          value={form.vcpus}
          onValue={set("vcpus")}
        />
      )}
      {!isStopped && vm.spec.balloon && (
        <SizeField
          label="Memory for the guest"
          unit="MiB"
          minMib={16}
          maxMib={vm.spec.memory_mib}
          hint={`The VM has ${mib(vm.spec.memory_mib)}; the guest is asked to return the rest to the host.`}
          value={form.targetMib}
          onValue={set("targetMib")}
        />
      )}
      <Choice label="Restart policy" value={form.restart} onValue={set("restart")} options={RESTARTS} />
      <Check checked={form.autostart} onValue={set("autostart")}>
        Autostart: start again after its host lost power or rebooted
      </Check>
      <Choice label="Priority" value={form.priority} onValue={set("priority")} options={PRIORITIES} />
      <TextField
        label="Pin to host"
        hint="Leave empty for any suitable host"
        value={form.host}
        onValue={set("host")}
        options={known.map(({ name }) => name)}
      />
      <RulesField value={form.rules} onValue={set("rules")} />
      <LabelsField
        label="Labels"
        hint="Roles can be limited to VMs with a label"
        value={form.labels}
        onValue={set("labels")}
      />
      <Check checked={form.protected} onValue={set("protected")}>
        Protect from deletion and restores
      </Check>
      <Folded title="Migration policy">
        <MigrationPolicyFields
          value={form.migrationPolicy}
          onValue={set("migrationPolicy")}
          inherited="as the cluster"
        />
      </Folded>
    </FormDialog>
  );
}
