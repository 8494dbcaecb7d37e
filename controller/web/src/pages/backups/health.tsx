// The problems and the space of one VM's backups in one store, and the dialog that prunes them.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { forbidden } from "../../api/session";
import type { BackupStatus } from "../../api/types";
import { problemsOf, problemState, usageText } from "../../lib/backups";
import { instant } from "../../lib/format";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check } from "../../parts/forms/field";
import { Because, Notice } from "../../parts/feedback/notice";
import { announce } from "./actions";

export function BackupHealth({ status }: { status: BackupStatus }) {
  const { store, usage, expires_ms, excluded } = status;
  if (store === null) {
    return (
      <>
        {status.problems.map(({ kind, reason }) => (
          <Notice key={kind} tone={problemState(kind).tone}>
            <strong>{problemState(kind).word}</strong>: <Because reason={reason} />
          </Notice>
        ))}
      </>
    );
  }
  const prune = (
    <DialogButton
      little
      label={`Prune the backups in ${store}`}
      why={forbidden("admin")}
      dialog={(close) => <PruneDialog status={status} store={store} onClose={close} />}
    >
      Prune
    </DialogButton>
  );
  return (
    <>
      {problemsOf(status).map(({ kind, policy, reason }, index) => (
        <Notice key={index} tone={problemState(kind).tone}>
          Store {store}
          {policy !== null && `, policy ${policy}`}: <strong>{problemState(kind).word}</strong>:{" "}
          <Because reason={reason} />
        </Notice>
      ))}
      <Notice tone="info" actions={prune}>
        Space in {store}: {usageText(usage)}.
        {excluded.length > 0 && ` Excluded disks: ${excluded.join(", ")}.`}
        {expires_ms !== null && ` Unprotected backups expire on ${instant(expires_ms)}.`}
      </Notice>
    </>
  );
}

function PruneDialog({
  status,
  store,
  onClose,
}: {
  status: BackupStatus;
  store: string;
  onClose: () => void;
}) {
  const [damaged, setDamaged] = useState(false);
  const submit = async () => {
    announce(
      await change("POST", "/vms/{vm}/prune-backups", {
        path: { vm: status.uuid },
        body: { store, damaged },
      }),
    );
  };
  const further = damaged ? " The intact parts of damaged and missing backups are lost too." : "";
  return (
    <Confirm
      title={`Prune the backups of ${status.vm} in ${store}?`}
      submit="Prune"
      loses={`The backups that their policy no longer keeps are deleted.${further} Protected backups stay.`}
      onSubmit={submit}
      onClose={onClose}
    >
      <Check checked={damaged} onValue={setDamaged}>
        Also delete damaged backups, and forget missing ones
      </Check>
    </Confirm>
  );
}
