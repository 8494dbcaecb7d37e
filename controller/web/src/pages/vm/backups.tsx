// The backups of a VM in all stores.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { prepare, type Prepared } from "../../api/dry-run";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { backupStores } from "../../api/sources";
import type { Operation, Vm } from "../../api/types";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Choice } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { announce } from "../backups/actions";
import { StoredBackups } from "../backups/stored";

export function BackupsPanel({ vm }: { vm: Vm }) {
  const live = useLive(backupStores);
  const stores = (live.value ?? []).map(({ name }) => name);
  if (stores.length === 0) {
    return (
      <Panel title="Backups" flush>
        <Loaded live={live}>
          {() => <p class="nothing">The cluster has no backup store. An administrator can add one.</p>}
        </Loaded>
      </Panel>
    );
  }
  const path = { vm: vm.name };
  const why = forbidden("operator", vm.spec.labels);
  const backUp = (store: string) => prepare("POST", "/vms/{vm}/backups", { path, body: { store } });
  const verify = (store: string) => change("POST", "/vms/{vm}/verify-backups", { path, query: { store } });
  const actions = (
    <>
      <DialogButton
        little
        why={why}
        dialog={(close) => (
          <StoreDialog
            title={`Verify the backups of ${vm.name}`}
            submit="Verify"
            stores={stores}
            start={verify}
            onClose={close}
          />
        )}
      >
        Verify
      </DialogButton>
      <DialogButton
        little
        why={why}
        dialog={(close) => (
          <StoreDialog
            title={`Back up ${vm.name}`}
            submit="Back up"
            stores={stores}
            requestOf={backUp}
            start={(store) => backUp(store).send()}
            onClose={close}
          />
        )}
      >
        Back up now
      </DialogButton>
    </>
  );
  return (
    <Panel title="Backups" flush actions={actions}>
      <StoredBackups vm={vm.name} />
    </Panel>
  );
}

interface StoreDialogProps {
  title: string;
  submit: string;
  stores: string[];
  requestOf?: (store: string) => Prepared;
  start: (store: string) => Promise<Operation>;
  onClose: () => void;
}

function StoreDialog({ stores, requestOf, start, ...dialog }: StoreDialogProps) {
  const [store, setStore] = useState(stores[0] ?? "");
  return (
    <FormDialog
      {...dialog}
      request={requestOf?.(store) ?? false}
      onSubmit={() => start(store).then(announce)}
    >
      <Choice
        label="Store"
        value={store}
        onValue={setStore}
        options={stores.map((name) => [name, name] as const)}
      />
    </FormDialog>
  );
}
