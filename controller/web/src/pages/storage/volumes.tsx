import "./volumes.css";

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { usePagedList } from "../../api/paged";
import { forbidden, forbiddenForAllVms, labelsOfNewVm } from "../../api/session";
import { volume as volumeSource } from "../../api/sources";
import type { Volume } from "../../api/types";
import { counted, mib, percent } from "../../lib/format";
import { at } from "../../lib/path";
import { query } from "../../lib/router";
import { volumeState } from "../../lib/storage";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { ConfirmCancel } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { PagedTable } from "../../parts/tables/paged-table";
import { QueryField } from "../../parts/forms/query-field";
import { Status } from "../../parts/feedback/status";
import { say } from "../../parts/feedback/toasts";
import {
  CreateDialog,
  DeleteDialog,
  MIB,
  MoveDialog,
  RenameVolumeDialog,
  ResizeDialog,
} from "./volume-dialogs";

const WATCHED_MS = 1000;

const DIALOGS = { Move: MoveDialog, Resize: ResizeDialog, Rename: RenameVolumeDialog, Delete: DeleteDialog };
type Verb = keyof typeof DIALOGS;

interface LineProps {
  volume: Volume;
  onAsk: (verb: Verb) => void;
}

export function Volumes() {
  const search = query.value.get("search") ?? "";
  // Counts created volumes, so that the list reloads from its first page after each creation.
  const [created, setCreated] = useState(0);
  const create = (close: () => void) => (
    <CreateDialog onClose={close} onCreated={() => setCreated(created + 1)} />
  );
  return (
    <>
      <div class="row">
        <QueryField name="search" label="Volume, pool or VM" value={search} />
        <div class="spread">
          <DialogButton icon="plus" why={forbiddenForAllVms("operator")} dialog={create}>
            New volume
          </DialogButton>
        </div>
      </div>
      <Matching key={`${created} ${search}`} search={search} />
    </>
  );
}

function Matching({ search }: { search: string }) {
  const list = usePagedList("/volumes", { query: { search } }, "volume/");
  const [question, setQuestion] = useState<{ Dialog: (typeof DIALOGS)[Verb]; volume: Volume } | null>(null);
  const close = () => {
    setQuestion(null);
    list.refresh();
  };
  return (
    <>
      {question && <question.Dialog volume={question.volume} onClose={close} />}
      <PagedTable
        label="Volumes"
        noun="volume"
        list={list}
        head={
          <tr>
            <th class="volume-name">Volume</th>
            <th class="wide">Pool</th>
            <th class="volume-size">Size</th>
            <th class="wide">VMs</th>
            <th class="volume-state">State</th>
            <th class="volume-actions number">Actions</th>
          </tr>
        }
        row={(volume, position) => (
          <tr key={volume.name} aria-rowindex={position}>
            <Cells volume={volume} onAsk={(verb) => setQuestion({ Dialog: DIALOGS[verb], volume })} />
          </tr>
        )}
      />
    </>
  );
}

function Cells({ volume, onAsk }: LineProps) {
  const { name, vms } = volume;
  const place = volume.export ?? volume.pool;
  return (
    <>
      <th title={name}>{name}</th>
      <td class="wide" title={place}>
        {place}
      </td>
      <td>{mib(volume.size_bytes / MIB)}</td>
      <td class="wide">
        {vms.length > 1 ? counted(vms.length, "VM") : vms[0] && <a href={at`/vms/${vms[0]}`}>{vms[0]}</a>}
      </td>
      <StateCell volume={volume} />
      <td class="number volume-actions">
        <Actions volume={volume} onAsk={onAsk} />
      </td>
    </>
  );
}

function StateCell({ volume }: { volume: Volume }) {
  const { name, reason, moving, move_failure, resize_failure } = volume;
  const { tone, word } = volumeState(volume);
  const { progress, pending_reason } =
    useLive(tone === "busy" ? volumeSource(name, WATCHED_MS) : null).value ?? volume;
  const detail = [
    progress && `${percent(progress.bytes_done, progress.bytes_total)} %`,
    pending_reason && `Waiting: ${pending_reason}`,
    reason?.message,
    volume.unavailable_reason,
    move_failure && !moving && `Not moved: ${move_failure.message}`,
    resize_failure && `Not resized: ${resize_failure.message}`,
  ]
    .filter(Boolean)
    .join(". ");
  return (
    <td class="volume-state" title={detail}>
      <Status tone={tone}>{word}</Status>
      {detail && (
        <button type="button" class={tone === "busy" ? "muted" : "text-warn"} onClick={() => say(detail)}>
          {detail}
        </button>
      )}
    </td>
  );
}

function Actions({ volume, onAsk }: LineProps) {
  const { name, state, vms } = volume;
  const denied = forbidden("operator");
  const notOwn = forbidden("operator", volume.export === null ? volume.kept_for : []);
  const attached = forbiddenForAllVms("operator") ?? "A VM has the volume as a disk";
  const cancellation = prepare("POST", "/volumes/{volume}/move/cancel", { path: { volume: name } });
  const cancel = async () => {
    await cancellation.send();
    touch(`volume/${name}`);
  };
  const protecting = useAction();
  const switchProtection = () =>
    protecting.run(
      async () => {
        const body = { protected: !volume.protected };
        await change("POST", "/volumes/{volume}/protection", { path: { volume: name }, body });
        touch(`volume/${name}`);
      },
      volume.protected ? `${name} is not protected` : `${name} is protected from deletion and restores`,
    );
  const protect = volume.protected ? "Unprotect" : "Protect";
  const fixed =
    (volume.export === null ? null : "The volume is on an NBD export") ??
    (state === "ready" ? null : "The volume is not ready");
  const button = (verb: Verb, why: string | null) => (
    <Button little look="quiet" label={`${verb} ${name}`} why={why} onClick={() => onAsk(verb)}>
      {verb}
    </Button>
  );
  return volume.moving ? (
    <DialogButton
      little
      look="quiet"
      label={`Cancel the move of ${name}`}
      why={denied}
      dialog={(close) => (
        <ConfirmCancel
          title={`Cancel the move of ${name}?`}
          submit="Cancel the move"
          loses="The volume stays in its pool. Another move must copy everything again."
          request={cancellation}
          onSubmit={cancel}
          onClose={close}
        />
      )}
    >
      Cancel
    </DialogButton>
  ) : (
    <>
      {button("Move", denied ?? fixed)}
      {button("Resize", forbidden("operator", labelsOfNewVm()) ?? fixed)}
      {button("Rename", forbidden("operator", labelsOfNewVm()))}
      <Button
        little
        look="quiet"
        label={`${protect} ${name}`}
        why={forbidden("operator", labelsOfNewVm())}
        busy={protecting.busy}
        onClick={switchProtection}
      >
        {protect}
      </Button>
      {!volume.protected && button("Delete", vms.length > 0 ? attached : notOwn)}
    </>
  );
}
