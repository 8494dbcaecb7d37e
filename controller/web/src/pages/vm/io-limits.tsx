// The rate limits of a VM, and of its individual disks and NICs.

import { currentVm } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { IoLimits, Vm } from "../../api/types";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { byField, useEdit } from "../../parts/forms/edit";
import { TextField } from "../../parts/forms/field";
import { Panel } from "../../parts/layout/panel";
import { say } from "../../parts/feedback/toasts";

interface Row {
  kind: "disk" | "nic";
  /** Volume or MAC; null for the limits of the VM. */
  device: string | null;
  limits: IoLimits | null;
}

function rowsOf({ spec }: Vm): Row[] {
  return [
    { kind: "disk", device: null, limits: spec.disk_limits },
    ...spec.disks.map(({ volume, limits }): Row => ({ kind: "disk", device: volume, limits })),
    { kind: "nic", device: null, limits: spec.nic_limits },
    ...spec.nics.map(({ mac, network, limits }): Row => ({ kind: "nic", device: mac ?? network, limits })),
  ];
}

function nameOf({ kind, device }: Row): string {
  const noun = kind === "disk" ? "disk" : "NIC";
  return device === null ? `each ${noun}` : `${noun} ${device}`;
}

function textOf({ kind, device, limits }: Row): string {
  if (!limits) return device === null ? "unlimited" : "no further limits";
  const parts = [
    limits.operations_per_s && `${limits.operations_per_s} ${kind === "disk" ? "IOPS" : "frames/s"}`,
    limits.bandwidth_mib_s && `${limits.bandwidth_mib_s} MiB/s`,
    limits.burst_s && `burst ${limits.burst_s} s`,
  ];
  return parts.filter(Boolean).join(", ");
}

export function IoLimitsPanel({ vm }: { vm: Vm }) {
  return (
    <Panel title="I/O limits" flush>
      <table>
        <tbody>
          {rowsOf(vm).map((row) => (
            <tr key={nameOf(row)}>
              <th class="wrap">{nameOf(row)}</th>
              <td class="wrap">
                {textOf(row)}
                {row.limits && vm.io_limits_ignored && (
                  <div class="text-warn small">Not enforced: upgrade the host, and then the VMM</div>
                )}
              </td>
              <td class="number">
                <DialogButton
                  little
                  look="quiet"
                  label={`Limit ${nameOf(row)}`}
                  why={forbidden("operator", row.device === null ? undefined : vm.spec.labels)}
                  dialog={(close) => <LimitsDialog vm={vm} row={row} onClose={close} />}
                >
                  Limit
                </DialogButton>
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Panel>
  );
}

function valuesOf(vm: Vm, row: Row) {
  const limits = rowsOf(vm).find((each) => nameOf(each) === nameOf(row))?.limits;
  return {
    operations: String(limits?.operations_per_s ?? ""),
    bandwidth: String(limits?.bandwidth_mib_s ?? ""),
    burst: String(limits?.burst_s ?? 0),
  };
}

type Values = ReturnType<typeof valuesOf>;

const isLimited = ({ operations, bandwidth }: Values) => operations !== "" || bandwidth !== "";

function limitsOf(values: Values) {
  return {
    operations_per_s: Number(values.operations),
    bandwidth_mib_s: Number(values.bandwidth),
    burst_s: isLimited(values) ? Number(values.burst) : 0,
  };
}

function LimitsDialog({ vm, row, onClose }: { vm: Vm; row: Row; onClose: () => void }) {
  const { kind, device } = row;
  const { values, field, changes, isEdited, save } = useEdit(vm, {
    reread: currentVm,
    valuesOf: (shown) => valuesOf(shown, row),
    changeOf: byField(limitsOf),
  });
  const request = prepare("PATCH", "/vms/{vm}", {
    path: { vm: vm.name },
    body: { io_limits: [{ kind, device, ...changes }] },
  });
  const submit = async () => {
    await save(request.send);
    touch(`vm/${vm.name}`);
    say(`The limits of ${nameOf(row)} are saved`);
  };
  const rate = { type: "number", placeholder: "unlimited" } as const;
  return (
    <FormDialog
      title={`Limit ${nameOf(row)} of ${vm.name}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p class="muted">
        {device === null
          ? "These limits also apply to devices that are attached later. The VM's team cannot change them."
          : "These limits can only lower those of the VM. The VM's team can change them."}
      </p>
      <TextField
        label={kind === "disk" ? "IOPS" : "Frames per second"}
        min={10}
        max={10_000_000}
        {...rate}
        {...field("operations")}
      />
      <TextField label="Bandwidth, MiB/s" min={1} max={1_048_576} {...rate} {...field("bandwidth")} />
      {isLimited(values) && (
        <TextField
          label="Burst, s"
          hint="Seconds of unused allowance that a device may save up"
          type="number"
          min={0}
          max={3600}
          {...field("burst")}
        />
      )}
    </FormDialog>
  );
}
