import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { pools } from "../../api/sources";
import type { Pool } from "../../api/types";
import { counted } from "../../lib/format";
import { at } from "../../lib/path";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { TextField } from "../../parts/forms/field";
import { LiveTable } from "../../parts/tables/live-table";
import { SpaceMeter } from "../../parts/feedback/meter";
import { Panel } from "../../parts/layout/panel";
import { say } from "../../parts/feedback/toasts";
import { Name, unbroken } from "../../parts/text/unbroken";
import { ScanDialog } from "./pool-scan";

/** Maximum number of hosts listed by name. More are shown as a count. */
const HOSTS_NAMED_MAX = 5;

export function PoolsPanel() {
  const live = useLive(pools);
  const [isOpen, setOpen] = useState(false);
  const [leaving, setLeaving] = useState<string | null>(null);
  const removal = (pool: string) => prepare("DELETE", "/pools/{pool}", { path: { pool } });
  const remove = async (pool: string) => {
    await removal(pool).send();
    touch("pool/");
  };
  return (
    <Panel
      title="Pools"
      flush
      actions={
        <Button little icon="plus" why={forbidden("admin")} onClick={() => setOpen(true)}>
          Add a Ceph pool
        </Button>
      }
    >
      <LiveTable
        live={live}
        empty="No pools."
        columns={["Pool", "Hosts", "Space"]}
        wide={["Hosts"]}
        row={(pool) => <Line key={pool.name} pool={pool} onRemove={() => setLeaving(pool.name)} />}
      />
      {isOpen && <AddDialog onClose={() => setOpen(false)} />}
      {leaving && (
        <Confirm
          title={`Remove pool ${leaving}?`}
          submit={`Remove ${leaving}`}
          loses="Hosts no longer offer this pool. The pool in Ceph is kept."
          request={removal(leaving)}
          onSubmit={() => remove(leaving)}
          onClose={() => setLeaving(null)}
        />
      )}
    </Panel>
  );
}

function Line({ pool, onRemove }: { pool: Pool; onRemove: () => void }) {
  const { name, kind, shared, hosts, unusable_hosts, size_bytes, free_bytes, volumes } = pool;
  return (
    <tr>
      <th class="wrap">
        {name}
        <div class="small muted">
          {kind ?? "unknown kind"}, {shared ? "shared" : "local"}
          {pool.clones_instantly && ", clones instantly"}
        </div>
        {unusable_hosts.slice(0, HOSTS_NAMED_MAX).map((host) => (
          <div key={host} class="small text-warn">
            unusable on{" "}
            <a href={at`/hosts/${host}`}>
              <Name>{host}</Name>
            </a>
          </div>
        ))}
      </th>
      <td class="wide wrap">
        {hosts.length > HOSTS_NAMED_MAX ? counted(hosts.length, "host") : unbroken(hosts.join(", "))}
      </td>
      <td>
        {size_bytes === null || free_bytes === null ? (
          <span class="muted">unknown</span>
        ) : (
          <SpaceMeter pool={name} size={size_bytes} free={free_bytes} />
        )}
      </td>
      <td class="number">
        <DialogButton
          little
          look="quiet"
          label={`Scan ${name}`}
          why={forbidden("operator")}
          dialog={(close) => <ScanDialog pool={name} onClose={close} />}
        >
          Scan
        </DialogButton>
        {kind === "ceph" && (
          <Button
            little
            look="quiet"
            label={`Remove ${name}`}
            why={forbidden("admin") ?? (volumes > 0 ? `The pool has ${counted(volumes, "volume")}` : null)}
            onClick={onRemove}
          >
            Remove
          </Button>
        )}
      </td>
    </tr>
  );
}

function AddDialog({ onClose }: { onClose: () => void }) {
  const [form, setForm] = useState({
    name: "",
    rbd_pool: "",
    conf: "/etc/ceph/ceph.conf",
    keyring: "",
    user: "",
    namespace: "",
    data_pool: "",
  });
  const field = (key: keyof typeof form) => ({
    value: form[key],
    onValue: (value: string) => setForm({ ...form, [key]: value }),
  });
  const optional = {
    user: form.user || null,
    namespace: form.namespace || null,
    data_pool: form.data_pool || null,
  };
  const request = prepare("POST", "/pools", { body: { ...form, ...optional } });
  const submit = async () => {
    await request.send();
    touch("pool/");
    say(`Pool ${form.name} is added; it appears when a host has checked it`);
  };
  return (
    <FormDialog title="Add a Ceph pool" submit="Add" request={request} onSubmit={submit} onClose={onClose}>
      <TextField label="Name" {...field("name")} required />
      <TextField label="Pool in Ceph" {...field("rbd_pool")} required />
      <TextField label="Configuration file" hint="Absolute path on every host" {...field("conf")} required />
      <TextField
        label="Keyring file"
        hint="Absolute path on every host; the agent's user must be able to read it"
        {...field("keyring")}
        required
      />
      <TextField label="Ceph user" placeholder="admin" {...field("user")} />
      <TextField label="RBD namespace" hint="Optional; it must exist" {...field("namespace")} />
      <TextField label="Data pool" hint="Optional, such as an erasure-coded pool" {...field("data_pool")} />
    </FormDialog>
  );
}
