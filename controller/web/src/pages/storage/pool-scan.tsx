import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { poolScan } from "../../api/sources";
import type { PoolEntry } from "../../api/types";
import { mib } from "../../lib/format";
import { Button } from "../../parts/buttons/button";
import { Dialog, FormDialog } from "../../parts/dialogs/dialog";
import { Check, TextField } from "../../parts/forms/field";
import { LabelField } from "../../parts/forms/labels-field";
import { Loaded } from "../../parts/feedback/loaded";
import { MIB } from "./volume-dialogs";

interface Props {
  pool: string;
  onClose: () => void;
}

export function ScanDialog({ pool, onClose }: Props) {
  const live = useLive(poolScan(pool));
  const [chosen, setChosen] = useState<PoolEntry | null>(null);
  if (chosen) return <AdoptDialog pool={pool} entry={chosen} onClose={() => setChosen(null)} />;
  return (
    <Dialog title={`Scan of pool ${pool}`} onClose={onClose}>
      <Loaded live={live}>
        {({ entries, loose_files }) =>
          entries.length + loose_files.length === 0 ? (
            <p class="nothing">The pool matches the volumes of the cluster.</p>
          ) : (
            <table>
              <tbody>
                {entries.map((entry) => (
                  <Line key={entry.data} entry={entry} onAdopt={() => setChosen(entry)} />
                ))}
                {loose_files.map((file) => (
                  <tr key={file}>
                    <th class="wrap">{file}</th>
                    <td colSpan={3}>loose file</td>
                  </tr>
                ))}
              </tbody>
            </table>
          )
        }
      </Loaded>
      <footer>
        <Button onClick={onClose}>Close</Button>
      </footer>
    </Dialog>
  );
}

function Line({ entry, onAdopt }: { entry: PoolEntry; onAdopt: () => void }) {
  const { data, kind, volume, size_bytes, problem } = entry;
  const why = forbidden("admin") ?? problem;
  return (
    <tr>
      <th class="wrap">
        {volume ?? data}
        {volume && <div class="small muted">{data}</div>}
      </th>
      <td>{kind}</td>
      <td>{mib(size_bytes / MIB)}</td>
      <td class="number">
        {kind !== "missing" && (
          <Button little look="quiet" label={`Adopt ${data}`} why={why} onClick={onAdopt}>
            Adopt
          </Button>
        )}
      </td>
    </tr>
  );
}

function AdoptDialog({ pool, entry, onClose }: Props & { entry: PoolEntry }) {
  const [name, setName] = useState(entry.volume ?? "");
  const [team, setTeam] = useState("");
  const [vm, setVm] = useState("");
  const [replace, setReplace] = useState(false);
  const submit = async () => {
    const body = { data: entry.data, name, team: team || null, variables_of: vm || null, replace };
    await change("POST", "/pools/{pool}/adopt", { path: { pool }, body });
    touch(`volume/${name}`);
    touch(`scan/${pool}`);
  };
  const last = entry.variables_of === null ? "" : `; they were those of ${entry.variables_of}`;
  return (
    <FormDialog title={`Adopt ${entry.data}`} submit="Adopt" onSubmit={submit} onClose={onClose}>
      <TextField label="Volume" value={name} onValue={setName} required />
      <Check checked={replace} onValue={setReplace}>
        The volume exists; its previous data stays in its pool
      </Check>
      <LabelField label="Team" hint="Optional, such as team=web" value={team} onValue={setTeam} />
      <TextField
        label="UEFI variables of"
        hint={`Optional. A stopped VM${last}`}
        value={vm}
        onValue={setVm}
      />
    </FormDialog>
  );
}
