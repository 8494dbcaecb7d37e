// The options of a run, for its start and for the schedule.

import { useLive } from "../../../api/live";
import { hosts as hostsSource } from "../../../api/sources";
import type { Host } from "../../../api/types";
import { allHostsText, type OptionsForm } from "../../../lib/maintenance-options";
import { updatesText } from "../../../lib/updates";
import { Loaded } from "../../../parts/feedback/loaded";
import { Check, Choice } from "../../../parts/forms/field";
import { Name } from "../../../parts/text/unbroken";

const ON_STUCK = [
  ["fail", "migrate the other VMs, then pause the run"],
  ["wait", "retry until the drain's deadline"],
  ["stop", "shut the VM down; start it elsewhere, or here afterwards"],
] as const;

export interface OptionsFieldsProps {
  values: OptionsForm;
  update: (changes: Partial<OptionsForm>) => void;
  /** The label that limits "all hosts". */
  label?: string | null;
}

export function OptionsFields({ values, update, label = null }: OptionsFieldsProps) {
  const live = useLive(hostsSource);
  const scopes = [
    ["all", allHostsText(label)],
    ["chosen", "chosen hosts"],
  ] as const;
  return (
    <>
      <Choice label="Hosts" value={values.scope} onValue={(scope) => update({ scope })} options={scopes} />
      <fieldset class="group">
        <legend>Pending updates</legend>
        <Loaded live={live}>
          {(all) =>
            values.scope === "chosen" ? (
              <HostChecks all={all} chosen={values.hosts} onValue={(hosts) => update({ hosts })} />
            ) : (
              all
                .filter(({ labels }) => label === null || labels.includes(label))
                .map((host) => (
                  <p key={host.name}>
                    <HostLine name={host.name} host={host} />
                  </p>
                ))
            )
          }
        </Loaded>
      </fieldset>
      <Check checked={values.rotate} onValue={(rotate) => update({ rotate })}>
        Rotate: give each updated host the VMs of the next one, so that most VMs migrate only once
      </Check>
      <Check checked={values.withDrover} onValue={(withDrover) => update({ withDrover })}>
        Also update Drover's packages, on the controllers' machines first
      </Check>
      <Choice
        label="If a VM cannot be migrated"
        value={values.onStuck}
        onValue={(onStuck) => update({ onStuck })}
        options={ON_STUCK}
      />
    </>
  );
}

interface HostChecksProps {
  all: Host[];
  chosen: string[];
  onValue: (chosen: string[]) => void;
}

function HostChecks({ all, chosen, onValue }: HostChecksProps) {
  const byName = new Map(all.map((host) => [host.name, host]));
  // A schedule may still name a host that was removed.
  const names = [...new Set([...byName.keys(), ...chosen])];
  return (
    <>
      {names.map((name) => (
        <Check
          key={name}
          checked={chosen.includes(name)}
          onValue={(isOn) => onValue(isOn ? [...chosen, name] : chosen.filter((each) => each !== name))}
        >
          <HostLine name={name} host={byName.get(name)} />
        </Check>
      ))}
    </>
  );
}

function HostLine({ name, host }: { name: string; host: Host | undefined }) {
  const status = host?.status ?? { tone: "bad", summary: "removed" };
  return (
    <>
      <Name>{name}</Name>
      {status.tone !== "good" && ` (${status.summary})`}:{" "}
      <span class="muted">{updatesText(host?.updates ?? null)}</span>
    </>
  );
}
