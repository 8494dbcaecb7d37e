// Adds or changes a backup store. A new recovery key is made here, and sent only after the user has downloaded it.

import { useState } from "preact/hooks";

import { change, readAll } from "../../api/client";
import { consistently, entryOf } from "../../api/current";
import { ApiError } from "../../api/errors";
import { touch } from "../../api/live";
import type { BackupStore } from "../../api/types";
import { newRecoveryKey, parseRecoveryKey } from "../../lib/backups";
import { download } from "../../lib/download";
import { readText } from "../../lib/text-file";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, Choice, FileField, NameField, TextArea, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { Notice } from "../../parts/feedback/notice";
import { sayWarnings } from "../../parts/feedback/toasts";

async function keyIn(file: File | null): Promise<string> {
  const key = file && parseRecoveryKey(await readText(file.slice(0, 1024)));
  if (key) return key;
  throw new ApiError("The file is not a recovery key, expected 64 hexadecimal digits", "invalid_argument");
}

function valuesOf(store: BackupStore | null) {
  return {
    readOnly: store?.read_only ?? false,
    expiryDays: String(store?.expire_deleted_days ?? 0),
    totalBandwidth: String(store?.total_bandwidth_kib_s ?? 0),
    name: store?.name ?? "",
    url: store?.url ?? "",
    user: "",
    secret: "",
    region: "",
    ca: store?.ca_pem ?? "",
    appendOnly: store?.append_only ?? false,
    lockDays: String(store?.object_lock_days ?? 0),
    concurrency: String(store?.concurrency ?? 8),
    bandwidth: String(store?.bandwidth_mib_s ?? 0),
    clusterMinutes: String(store ? (store.cluster_backup_minutes ?? 0) : 60),
    keySource: "new",
  };
}

type Values = ReturnType<typeof valuesOf>;

const hasServer = ({ url }: Values) => /^(s3|rest):/.test(url.trim());
const hasCredentials = (values: Values) =>
  hasServer(values) && values.user + values.secret + values.region !== "";

function bodyOf(values: Values) {
  const { user, secret, region } = values;
  return {
    url: values.url.trim(),
    ca_pem: values.ca,
    append_only: values.appendOnly,
    object_lock_days: Number(values.lockDays),
    concurrency: Number(values.concurrency),
    bandwidth_mib_s: Number(values.bandwidth),
    cluster_backup_minutes: Number(values.clusterMinutes),
    read_only: values.readOnly,
    expire_deleted_days: Number(values.expiryDays),
    total_bandwidth_kib_s: Number(values.totalBandwidth),
    ...(hasCredentials(values) && { credentials: { user, secret, region: region.trim() } }),
  };
}

/** `store` is null for a new store. */
export function StoreDialog({ store, onClose }: { store: BackupStore | null; onClose: () => void }) {
  const { values, field, update, changes, save } = useEdit(store, {
    reread: async (_, signal) =>
      entryOf(await readAll("/backup-stores", consistently(signal)), ({ name }) => name === store?.name),
    valuesOf,
    changeOf: byField(bodyOf),
  });
  const [newKey] = useState(newRecoveryKey);
  const [isSaved, setSaved] = useState(false);
  const [keyFile, setKeyFile] = useState<File | null>(null);
  const usesNewKey = !store && values.keySource === "new";
  const saveKey = () => {
    download(`${values.name || "drover"}-recovery.key`, new Blob([`${newKey}\n`]));
    setSaved(true);
  };
  const path = { store: values.name };
  const add = async () => {
    // The form has the cluster's defaults. They are not sent, because older feature levels refuse some of the fields.
    const key = usesNewKey
      ? { recovery_key: newKey }
      : { recovery_key: await keyIn(keyFile), must_exist: true };
    sayWarnings(await change("POST", "/backup-stores/{store}", { path, body: { ...changes, ...key } }));
  };
  const submit = async () => {
    if (store)
      await save(() => change("PATCH", "/backup-stores/{store}", { path, body: changes }).then(sayWarnings));
    else await add();
    touch("backup-store/", "backups/");
  };
  const count = { type: "number", min: 0, required: true } as const;
  return (
    <FormDialog
      title={store ? `Store ${store.name}` : "Add a backup store"}
      submit={store ? "Save" : "Add the store"}
      why={usesNewKey && !isSaved ? "Download the recovery key first" : null}
      onSubmit={submit}
      onClose={onClose}
    >
      {!store && <NameField label="Name" {...field("name")} />}
      <TextField
        label="Address"
        hint="An absolute path, s3:https://HOST/BUCKET or rest:https://HOST/PREFIX"
        required
        {...field("url")}
      />
      {hasServer(values) && (
        <>
          <TextField
            label="Access key or user"
            hint={store && "Leave empty to keep the credentials and the region"}
            required={hasCredentials(values)}
            {...field("user")}
          />
          <TextField
            label="Secret key or password"
            type="password"
            autocomplete="new-password"
            required={hasCredentials(values)}
            {...field("secret")}
          />
          <TextField label="S3 region" placeholder="us-east-1" {...field("region")} />
        </>
      )}
      {!store && (
        <Choice
          label="Recovery key"
          {...field("keySource")}
          options={[
            ["new", "a new key, for an empty store"],
            ["file", "the key of a store that has backups"],
          ]}
        />
      )}
      {usesNewKey && (
        <Notice tone="warn" actions={<Button onClick={saveKey}>Download the key</Button>}>
          Keep the key outside the cluster. Without it, the backups are lost with the cluster.
        </Notice>
      )}
      {!store && !usesNewKey && <FileField label="Key file" onValue={setKeyFile} />}
      <Folded title="Protection and limits">
        <Check checked={values.appendOnly} onValue={(appendOnly) => update({ appendOnly })}>
          The server is append-only, and its owner prunes
        </Check>
        <Check checked={values.readOnly} onValue={(checked) => update({ readOnly: checked })}>
          Read-only: the cluster only lists, verifies and restores
        </Check>
        <TextField
          label="Days to keep the backups of deleted VMs"
          hint="0 to keep them for ever"
          {...count}
          {...field("expiryDays")}
        />
        <TextField label="S3 Object Lock, days" hint="0 for no lock" {...count} {...field("lockDays")} />
        <TextField label="Jobs at a time" {...count} min={1} max={256} {...field("concurrency")} />
        <TextField
          label="Bandwidth of each job, MiB/s"
          hint="0 for no limit"
          {...count}
          {...field("bandwidth")}
        />
        <TextField
          label="Bandwidth of all jobs together, KiB/s"
          hint="0 for no limit. Restores are exempt"
          {...count}
          {...field("totalBandwidth")}
        />
        <TextField
          label="Minutes between backups of the cluster's state"
          hint="0 for none"
          {...count}
          {...field("clusterMinutes")}
        />
        <TextArea
          label="Trusted certificates"
          hint="In PEM. Leave empty for those of the system"
          {...field("ca")}
        />
      </Folded>
    </FormDialog>
  );
}
