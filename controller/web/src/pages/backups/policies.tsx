// Lists and edits backup policies.

import { readAll } from "../../api/client";
import { consistently, entryOf } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { backupPolicies, backupStores } from "../../api/sources";
import type { BackupPolicy, FreezePolicy } from "../../api/types";
import { PERIODS, retentionForm, retentionOf, retentionText } from "../../lib/backups";
import { listed } from "../../lib/labels";
import { timeOfDay } from "../../lib/time-of-day";
import { daysForm, daysOf, daysProblem } from "../../lib/weekdays";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { DaysField } from "../../parts/forms/days-field";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, Choice, NameField, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { LabelsField } from "../../parts/forms/labels-field";
import { LiveTable } from "../../parts/tables/live-table";
import { Panel } from "../../parts/layout/panel";
import { SelectedVms } from "../../parts/cluster/policy-notes";
import { Ago } from "../../parts/text/time";
import { RetentionField } from "./policy-fields";

const FREEZING: readonly (readonly [FreezePolicy, string])[] = [
  ["auto", "if the guest agent can"],
  ["require", "always, or fail the backup"],
  ["never", "never"],
];

/** A retention without rules, which keeps all backups. */
const NO_RULES = Object.fromEntries(PERIODS.map((period) => [period, 0]));

export function PoliciesPanel() {
  const live = useLive(backupPolicies);
  const stores = (useLive(backupStores).value ?? []).map(({ name }) => name);
  const create = (
    <DialogButton
      little
      icon="plus"
      why={forbidden("admin") ?? (stores.length === 0 ? "Add a store first" : null)}
      dialog={(close) => <PolicyDialog policy={null} stores={stores} onClose={close} />}
    >
      New policy
    </DialogButton>
  );
  return (
    <Panel title="Policies" flush actions={create}>
      <LiveTable
        live={live}
        empty="No backup policies."
        columns={["Policy", "Schedule", "Keeps", "Next run"]}
        wide={["Schedule", "Keeps"]}
        row={(policy) => <Line key={policy.name} policy={policy} stores={stores} />}
      />
    </Panel>
  );
}

function Line({ policy, stores }: { policy: BackupPolicy; stores: string[] }) {
  const { name, labels, times, days, time_zone, next_run_ms } = policy;
  const why = forbidden("admin");
  const request = prepare("DELETE", "/backup-policies/{policy}", { path: { policy: name } });
  const remove = async () => {
    await request.send();
    touch("backup-policy/");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Delete the policy ${name}?`}
      submit="Delete the policy"
      loses="Its VMs are no longer backed up at these times. Its backups stay."
      request={request}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <tr>
      <th class="wrap">
        {name}
        <div class="small muted">
          {labels.join(", ") || "all VMs"} to {policy.store}
        </div>
        <SelectedVms count={policy.vm_count} />
      </th>
      <td class="wide wrap">
        {days.join(", ") || "daily"} at {times.join(", ")} ({time_zone})
      </td>
      <td class="wide wrap">{retentionText(policy.keep)}</td>
      <td>{next_run_ms === null ? "paused" : <Ago ms={next_run_ms} />}</td>
      <td class="number">
        <DialogButton
          little
          look="quiet"
          label={`Change ${name}`}
          why={why}
          dialog={(close) => <PolicyDialog policy={policy} stores={stores} onClose={close} />}
        >
          Change
        </DialogButton>
        <DialogButton little look="quiet" label={`Delete ${name}`} why={why} dialog={confirm}>
          Delete
        </DialogButton>
      </td>
    </tr>
  );
}

interface PolicyDialogProps {
  /** Null when creating a policy. */
  policy: BackupPolicy | null;
  stores: string[];
  onClose: () => void;
}

function valuesOf(policy: BackupPolicy | null, stores: string[]) {
  return {
    name: policy?.name ?? "",
    store: policy?.store ?? stores[0] ?? "",
    labels: policy?.labels ?? [],
    times: policy?.times.join(", ") ?? "02:00",
    days: daysForm(policy?.days),
    timeZone: policy?.time_zone ?? "UTC",
    keep: retentionForm(policy?.keep ?? { daily: 7, monthly: 12 }),
    keepsAll: policy !== null && PERIODS.every((period) => policy.keep[period] === 0),
    freeze: policy?.freeze ?? "auto",
    concurrency: String(policy?.concurrency ?? 0),
    bandwidth: String(policy?.bandwidth_mib_s ?? 0),
    verifyDays: String(policy ? (policy.verify_days ?? 0) : 30),
    auditDays: String(policy ? (policy.audit_days ?? 0) : 30),
    paused: policy?.paused ?? false,
  };
}

function bodyOf(values: ReturnType<typeof valuesOf>) {
  return {
    store: values.store,
    labels: values.labels,
    times: listed(values.times).map(timeOfDay),
    days: daysOf(values.days),
    time_zone: values.timeZone,
    // The counts replace each other as a whole. With all of them, any two edits of the retention conflict.
    keep: { ...NO_RULES, ...(!values.keepsAll && retentionOf(values.keep)) },
    freeze: values.freeze,
    concurrency: Number(values.concurrency),
    bandwidth_mib_s: Number(values.bandwidth),
    verify_days: Number(values.verifyDays),
    audit_days: Number(values.auditDays),
    paused: values.paused,
  };
}

function PolicyDialog({ policy, stores, onClose }: PolicyDialogProps) {
  const { values, field, update, changes, isEdited, save } = useEdit(policy, {
    reread: async (_, signal) =>
      entryOf(await readAll("/backup-policies", consistently(signal)), ({ name }) => name === policy?.name),
    valuesOf: (shown) => valuesOf(shown, stores),
    changeOf: byField(bodyOf),
  });
  const keepsSome = values.keepsAll || retentionOf(values.keep) !== null;
  const path = { policy: values.name };
  const request = policy
    ? prepare("PATCH", "/backup-policies/{policy}", { path, body: changes })
    : prepare("POST", "/backup-policies/{policy}", { path, body: bodyOf(values) });
  const submit = async () => {
    await (policy ? save(request.send) : request.send());
    touch("backup-policy/");
  };
  const count = { type: "number", min: 0, required: true } as const;
  const storeLimit = "0 for only the store's limit";
  return (
    <FormDialog
      title={policy ? `Policy ${policy.name}` : "New backup policy"}
      submit="Save"
      why={daysProblem(values.days) ?? (keepsSome ? null : "Keep at least one backup")}
      request={(!policy || isEdited) && request}
      onSubmit={submit}
      onClose={onClose}
    >
      {!policy && <NameField label="Name" {...field("name")} />}
      <Choice label="Store" {...field("store")} options={stores.map((name) => [name, name] as const)} />
      <LabelsField
        label="Labels"
        hint="A VM must have all of them. Leave empty for all VMs"
        {...field("labels")}
      />
      <TextField label="Times of day" hint="Such as 06:00, 18:00" required {...field("times")} />
      <DaysField {...field("days")} />
      <TextField
        label="Time zone"
        options={Intl.supportedValuesOf("timeZone")}
        required
        {...field("timeZone")}
      />
      <Check checked={values.keepsAll} onValue={(keepsAll) => update({ keepsAll })}>
        Keep all backups
      </Check>
      {!values.keepsAll && <RetentionField {...field("keep")} />}
      <Check checked={values.paused} onValue={(paused) => update({ paused })}>
        Paused
      </Check>
      <Folded title="Checks and limits">
        <Choice label="Freeze file systems" {...field("freeze")} options={FREEZING} />
        <TextField
          label="Days in which all stored data is verified"
          hint="0 for never"
          {...count}
          {...field("verifyDays")}
        />
        <TextField
          label="Days between full reads of the disks"
          hint="0 for never"
          {...count}
          {...field("auditDays")}
        />
        <TextField label="Backups at a time" hint={storeLimit} {...count} {...field("concurrency")} />
        <TextField
          label="Bandwidth of each backup, MiB/s"
          hint={storeLimit}
          {...count}
          {...field("bandwidth")}
        />
      </Folded>
    </FormDialog>
  );
}
