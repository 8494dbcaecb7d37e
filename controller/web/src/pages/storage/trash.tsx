// The trash: deleted VMs and volumes, and the disks that restores have replaced.

import { useState } from "preact/hooks";

import { readAll, withRetries } from "../../api/client";
import { consistently } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { ApiError } from "../../api/errors";
import { touch, useLive } from "../../api/live";
import { forbidden, forbiddenForAllVms } from "../../api/session";
import { trash } from "../../api/sources";
import type { TrashEntry } from "../../api/types";
import { bytes } from "../../lib/format";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { TextField } from "../../parts/forms/field";
import { LiveTable } from "../../parts/tables/live-table";
import { Notice } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { Ago } from "../../parts/text/time";
import { say } from "../../parts/feedback/toasts";

const KINDS: Record<TrashEntry["kind"], string> = {
  vm: "VM",
  volume: "volume",
  "replaced-disk": "disk before a restore",
  "uefi-variables": "UEFI variables",
};

interface Question {
  what: "restore" | "delete";
  entry: TrashEntry;
}

const deletion = ({ id }: TrashEntry) => prepare("DELETE", "/trash/{entry}", { path: { entry: id } });

export function TrashPanel() {
  const live = useLive(trash);
  const [question, setQuestion] = useState<Question | null>(null);
  const close = () => setQuestion(null);
  const empty = (
    <DialogButton
      little
      why={forbiddenForAllVms("operator") ?? (live.value?.length ? null : "The trash is empty")}
      dialog={(onClose) => <EmptyDialog entries={live.value ?? []} onClose={onClose} />}
    >
      Empty the trash
    </DialogButton>
  );
  return (
    <Panel title="Trash" flush actions={empty}>
      <LiveTable
        live={live}
        empty="The trash is empty."
        columns={["Entry", "Size", "Deleted", "Expires"]}
        wide={["Size", "Deleted"]}
        row={(entry) => <Line key={entry.id} entry={entry} ask={setQuestion} />}
      />
      {question?.what === "restore" && <RestoreDialog entry={question.entry} onClose={close} />}
      {question?.what === "delete" && (
        <Confirm
          title={`Delete ${question.entry.id}?`}
          submit={`Delete ${question.entry.id}`}
          loses="The entry is deleted with its data. This cannot be undone."
          request={deletion(question.entry)}
          onSubmit={async () => {
            await deletion(question.entry).send();
            touch("trash/");
          }}
          onClose={close}
        />
      )}
    </Panel>
  );
}

function Line({ entry, ask }: { entry: TrashEntry; ask: (question: Question) => void }) {
  const { id, kind, pool, size_bytes } = entry;
  const why = forbidden("operator", entry.labels);
  return (
    <tr>
      <th class="wrap">
        {id}
        <div class="small muted">{KINDS[kind]}</div>
      </th>
      <td class="wide">{size_bytes !== null && `${bytes(size_bytes)} in ${pool ?? ""}`}</td>
      <td class="wide">
        <Ago ms={entry.deleted_ms} /> by {entry.deleted_by}
      </td>
      <td>
        <Ago ms={entry.expires_ms} />
      </td>
      <td class="number">
        <Button little label={`Restore ${id}`} why={why} onClick={() => ask({ what: "restore", entry })}>
          Restore
        </Button>{" "}
        <Button
          little
          look="quiet"
          label={`Delete ${id}`}
          why={why}
          onClick={() => ask({ what: "delete", entry })}
        >
          Delete
        </Button>
      </td>
    </tr>
  );
}

function EmptyDialog({ entries, onClose }: { entries: TrashEntry[]; onClose: () => void }) {
  const [seen] = useState(() => new Set(entries.map(({ id }) => id)));
  const request = prepare("POST", "/empty-trash");
  const submit = async () => {
    const current = await withRetries((signal) => readAll("/trash", consistently(signal)));
    const added = current.find(({ id }) => !seen.has(id));
    if (added) {
      throw new ApiError(`${added.id} has been added to the trash; check it, and try again`, "changed", 412);
    }
    await request.send();
    touch("trash/");
  };
  return (
    <Confirm
      title="Empty the trash?"
      submit="Empty the trash"
      loses="All entries for which you are an operator are deleted with their data. This cannot be undone."
      request={request}
      onSubmit={submit}
      onClose={onClose}
    />
  );
}

function RestoreDialog({ entry, onClose }: { entry: TrashEntry; onClose: () => void }) {
  const [name, setName] = useState(entry.name);
  const request = prepare("POST", "/trash/{entry}/restore", {
    path: { entry: entry.id },
    body: name === entry.name ? {} : { new_name: name },
  });
  const submit = async () => {
    const { notes } = await request.send();
    for (const subject of ["trash/", `vm/${name}`, `volume/${name}`]) touch(subject);
    say([`${name} is restored`, ...notes.map(({ message }) => message)].join("; "));
  };
  return (
    <FormDialog
      title={`Restore ${entry.id}`}
      submit="Restore"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Name"
        hint={entry.kind === "vm" && "The VM comes back stopped, with its deleted volumes"}
        value={name}
        onValue={setName}
        required
      />
      {entry.kind === "replaced-disk" && (
        <Notice tone="warn">
          If the volume still exists, it gets this data, and its current data goes to the trash. Its VMs must
          be stopped.
        </Notice>
      )}
    </FormDialog>
  );
}
