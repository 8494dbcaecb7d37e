import { useState } from "preact/hooks";

import { readAll } from "../../api/client";
import { consistently, entryOf } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { quotas } from "../../api/sources";
import type { Quota } from "../../api/types";
import { count, mib } from "../../lib/format";
import { parseMib } from "../../lib/size";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { byField, useEdit } from "../../parts/forms/edit";
import { TextField } from "../../parts/forms/field";
import { LabelField } from "../../parts/forms/labels-field";
import { LiveTable } from "../../parts/tables/live-table";
import { Panel } from "../../parts/layout/panel";

export function QuotasPanel() {
  const live = useLive(quotas);
  return (
    <Panel
      title="Quotas"
      flush
      actions={
        <DialogButton
          little
          icon="plus"
          why={forbidden("admin")}
          dialog={(close) => <LimitsDialog quota={null} onClose={close} />}
        >
          New quota
        </DialogButton>
      }
    >
      <LiveTable
        live={live}
        empty="No quotas."
        columns={["Team", "Usage"]}
        row={(quota) => <Line key={quota.label} quota={quota} />}
      />
    </Panel>
  );
}

function Line({ quota }: { quota: Quota }) {
  const { label } = quota;
  const why = forbidden("admin");
  const request = prepare("DELETE", "/quotas/{label}", { path: { label } });
  const remove = async () => {
    await request.send();
    touch("cluster/");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Delete the quota of ${label}?`}
      submit="Delete the quota"
      loses="The team can then use all of the cluster's capacity."
      request={request}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <tr>
      <th class="wrap">{label}</th>
      <td>
        <Usage label="vCPUs" used={quota.used_vcpus} limit={quota.vcpus} shown={count} />
        <Usage label="Memory" used={quota.used_memory_mib} limit={quota.memory_mib} shown={mib} />
        <Usage label="Storage" used={quota.used_storage_mib} limit={quota.storage_mib} shown={mib} />
      </td>
      <td class="number">
        <DialogButton
          little
          look="quiet"
          label={`Change the quota of ${label}`}
          why={why}
          dialog={(close) => <LimitsDialog quota={quota} onClose={close} />}
        >
          Change
        </DialogButton>
        <DialogButton little look="quiet" label={`Delete the quota of ${label}`} why={why} dialog={confirm}>
          Delete
        </DialogButton>
      </td>
    </tr>
  );
}

interface UsageProps {
  label: string;
  used: number;
  limit: number | null;
  shown: (value: number) => string;
}

function Usage({ label, used, limit, shown }: UsageProps) {
  if (limit === null) return <div>{`${label}: ${shown(used)} (no limit)`}</div>;
  return <div class={used >= limit ? "text-warn" : ""}>{`${label}: ${shown(used)} of ${shown(limit)}`}</div>;
}

function valuesOf(quota: Quota | null) {
  const inGib = (limitMib?: number | null) => (limitMib ? String(limitMib / 1024) : "");
  return {
    vcpus: String(quota?.vcpus ?? ""),
    memory: inGib(quota?.memory_mib),
    storage: inGib(quota?.storage_mib),
  };
}

function limitsOf({ vcpus, memory, storage }: ReturnType<typeof valuesOf>) {
  return {
    vcpus: vcpus === "" ? null : Number(vcpus),
    memory_mib: parseMib(memory, "GiB"),
    storage_mib: parseMib(storage, "GiB"),
  };
}

/** `quota` is null for a new quota. Its empty fields are not sent, because the team may have a quota already. */
function LimitsDialog({ quota, onClose }: { quota: Quota | null; onClose: () => void }) {
  const [label, setLabel] = useState(quota?.label ?? "");
  const { values, field, changes, isEdited, save } = useEdit(quota, {
    reread: async (_, signal) =>
      entryOf(await readAll("/quotas", consistently(signal)), (each) => each.label === label),
    valuesOf,
    changeOf: byField(limitsOf),
  });
  const isKnown = useLive(quotas).value?.some((each) => each.label === label) ?? false;
  const problemOf = (size: string) =>
    size !== "" && parseMib(size, "GiB") === null ? "Enter a size such as 64 or 1.5T, or nothing." : "";
  const request = prepare("POST", "/quotas", { body: { label, ...changes } });
  const submit = async () => {
    await (quota ? save(request.send) : request.send());
    touch("cluster/");
  };
  const empty = !quota && isKnown ? "Leave empty to keep the team's limit" : "Leave empty for no limit";
  const ofVms = `Stopped VMs count too. ${empty}`;
  return (
    <FormDialog
      title={quota ? `Quota of ${label}` : "New quota"}
      submit="Save"
      request={(!quota || isEdited) && request}
      onSubmit={submit}
      onClose={onClose}
    >
      {!quota && (
        <LabelField label="Team" hint="A label such as team=web" value={label} onValue={setLabel} required />
      )}
      <TextField label="vCPUs" hint={ofVms} type="number" min={1} {...field("vcpus")} />
      <TextField label="Memory, GiB" hint={ofVms} problem={problemOf(values.memory)} {...field("memory")} />
      <TextField
        label="Storage, GiB"
        hint={`Provisioned size of volumes and snapshots. ${empty}`}
        problem={problemOf(values.storage)}
        {...field("storage")}
      />
    </FormDialog>
  );
}
