import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { volume as volumeSource, volumes } from "../../api/sources";
import type { Volume } from "../../api/types";
import { count, counted, mib } from "../../lib/format";
import { at } from "../../lib/path";
import { volumeState } from "../../lib/storage";
import { useAction } from "../../parts/action";
import { Button } from "../../parts/button";
import { TextField } from "../../parts/field";
import { Loaded } from "../../parts/loaded";
import { CopyMeter } from "../../parts/meter";
import { Panel } from "../../parts/panel";
import { Status } from "../../parts/status";
import { CreateDialog, DeleteDialog, MIB, MoveDialog, ResizeDialog } from "./volume-dialogs";

/** The other volumes are found with the search field. */
const ROWS_MAX = 100;
/** More VMs are shown as a number. */
const VMS_NAMED_MAX = 3;
const WATCHED_MS = 1000;

const DIALOGS = { Move: MoveDialog, Resize: ResizeDialog, Delete: DeleteDialog };
type Verb = keyof typeof DIALOGS;

interface LineProps {
  volume: Volume;
  onAsk: (verb: Verb) => void;
}

export function VolumesPanel() {
  const live = useLive(volumes);
  const [search, setSearch] = useState("");
  const [isOpen, setOpen] = useState(false);
  const [question, setQuestion] = useState<{ Dialog: (typeof DIALOGS)[Verb]; volume: Volume } | null>(null);
  const found = (live.value ?? []).filter(({ name, pool, vms }) =>
    [name, pool, ...vms].some((text) => text.includes(search.trim())),
  );
  return (
    <Panel
      title="Volumes"
      flush
      actions={
        <Button little icon="plus" why={forbidden("operator")} onClick={() => setOpen(true)}>
          New volume
        </Button>
      }
    >
      <div class="inside">
        <TextField label="Search" placeholder="volume, pool or VM" value={search} onValue={setSearch} />
      </div>
      <Loaded live={live}>
        {() =>
          found.length === 0 ? (
            <p class="nothing">No volumes{search && " match"}.</p>
          ) : (
            <table>
              <thead>
                <tr>
                  <th>Volume</th>
                  <th class="wide">Pool</th>
                  <th class="wide">Size</th>
                  <th class="wide">VMs</th>
                  <th>State</th>
                  <th>
                    <span class="for-readers">Actions</span>
                  </th>
                </tr>
              </thead>
              <tbody>
                {found.slice(0, ROWS_MAX).map((volume) => (
                  <Line
                    key={volume.name}
                    volume={volume}
                    onAsk={(verb) => setQuestion({ Dialog: DIALOGS[verb], volume })}
                  />
                ))}
              </tbody>
            </table>
          )
        }
      </Loaded>
      {found.length > ROWS_MAX && (
        <p class="nothing">
          The first {ROWS_MAX} of {count(found.length)} volumes are shown.
        </p>
      )}
      {isOpen && <CreateDialog onClose={() => setOpen(false)} />}
      {question && <question.Dialog volume={question.volume} onClose={() => setQuestion(null)} />}
    </Panel>
  );
}

function Line({ volume, onAsk }: LineProps) {
  const { name, vms } = volume;
  return (
    <tr>
      <th class="wrap">{name}</th>
      <td class="wide wrap">{volume.export ?? volume.pool}</td>
      <td class="wide nowrap">{mib(volume.size_bytes / MIB)}</td>
      <td class="wide wrap">
        {vms.length > VMS_NAMED_MAX
          ? counted(vms.length, "VM")
          : vms.map((vm) => (
              <div key={vm}>
                <a href={at`/vms/${vm}`}>{vm}</a>
              </div>
            ))}
      </td>
      <td class="wrap">
        <Standing volume={volume} />
      </td>
      <td class="number">
        <Actions volume={volume} onAsk={onAsk} />
      </td>
    </tr>
  );
}

function Standing({ volume }: { volume: Volume }) {
  const { name, reason, moving, move_failure } = volume;
  const { tone, word } = volumeState(volume);
  const { progress, pending_reason } =
    useLive(tone === "busy" ? volumeSource(name, WATCHED_MS) : null).value ?? volume;
  return (
    <>
      <Status tone={tone}>{word}</Status>
      {progress && <CopyMeter label={`Copy of ${name}`} progress={progress} />}
      {pending_reason && <div class="small muted">Waiting: {pending_reason}</div>}
      {reason && <div class="small text-warn">{reason.message}</div>}
      {move_failure && !moving && <div class="small text-warn">Not moved: {move_failure.message}</div>}
    </>
  );
}

function Actions({ volume, onAsk }: LineProps) {
  const { name, state, vms } = volume;
  const cancelling = useAction();
  const denied = forbidden("operator");
  const cancel = async () => {
    await change("POST", "/volumes/{volume}/move/cancel", { path: { volume: name } });
    touch(`volume/${name}`);
  };
  const fixed =
    (volume.export === null ? null : "The volume is on an NBD export") ??
    (state === "ready" ? null : "The volume is not ready");
  const button = (verb: Verb, why: string | null) => (
    <Button little look="quiet" label={`${verb} ${name}`} why={denied ?? why} onClick={() => onAsk(verb)}>
      {verb}
    </Button>
  );
  return volume.moving ? (
    <Button
      little
      look="quiet"
      label={`Cancel the move of ${name}`}
      why={denied}
      busy={cancelling.busy}
      onClick={() => cancelling.run(cancel)}
    >
      Cancel
    </Button>
  ) : (
    <>
      {button("Move", fixed)}
      {button("Resize", fixed)}
      {button("Delete", vms.length > 0 ? "A VM has the volume as a disk" : null)}
    </>
  );
}
