import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { quotas } from "../../api/sources";
import type { Quota } from "../../api/types";
import { count, mib } from "../../lib/format";
import { parseMib } from "../../lib/size";
import { Confirm } from "../../parts/confirm";
import { FormDialog } from "../../parts/dialog";
import { DialogButton } from "../../parts/dialog-button";
import { TextField } from "../../parts/field";
import { LabelField } from "../../parts/labels-field";
import { LiveTable } from "../../parts/live-table";
import { Panel } from "../../parts/panel";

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
  const remove = async () => {
    await change("DELETE", "/quotas/{label}", { path: { label } });
    touch("cluster/");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Delete the quota of ${label}?`}
      submit="Delete the quota"
      loses="The team can then use all of the cluster's capacity."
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

/** `quota` is null for a new quota. */
function LimitsDialog({ quota, onClose }: { quota: Quota | null; onClose: () => void }) {
  const inGib = (limitMib?: number | null) => (limitMib ? String(limitMib / 1024) : "");
  const [label, setLabel] = useState(quota?.label ?? "");
  const [vcpus, setVcpus] = useState(String(quota?.vcpus ?? ""));
  const [memory, setMemory] = useState(inGib(quota?.memory_mib));
  const [storage, setStorage] = useState(inGib(quota?.storage_mib));
  const problemOf = (size: string) =>
    size !== "" && parseMib(size, "GiB") === null ? "Enter a size such as 64 or 1.5T, or nothing." : "";
  const submit = async () => {
    const body = {
      label,
      vcpus: vcpus === "" ? null : Number(vcpus),
      memory_mib: parseMib(memory, "GiB"),
      storage_mib: parseMib(storage, "GiB"),
    };
    await change("POST", "/quotas", { body });
    touch("cluster/");
  };
  const ofVms = "Stopped VMs count too. Leave empty for no limit";
  return (
    <FormDialog
      title={quota ? `Quota of ${label}` : "New quota"}
      submit="Save"
      onSubmit={submit}
      onClose={onClose}
    >
      {!quota && (
        <LabelField label="Team" hint="A label such as team=web" value={label} onValue={setLabel} required />
      )}
      <TextField label="vCPUs" hint={ofVms} type="number" min={1} value={vcpus} onValue={setVcpus} />
      <TextField
        label="Memory, GiB"
        hint={ofVms}
        problem={problemOf(memory)}
        value={memory}
        onValue={setMemory}
      />
      <TextField
        label="Storage, GiB"
        hint="Provisioned size of volumes and snapshots. Leave empty for no limit"
        problem={problemOf(storage)}
        value={storage}
        onValue={setStorage}
      />
    </FormDialog>
  );
}
