// The options of every dialog that creates a VM as a copy of another.

import { ownTeams } from "../../api/session";
import { Check } from "../forms/field";

/** The fields of a request. Each is absent unless it is chosen, because older clusters refuse it. */
export interface CopyOptions {
  omit_labels?: string[];
  omit_all_labels?: true;
  link_down?: true;
}

interface Props {
  /** The labels of the original. */
  labels: readonly string[];
  value: CopyOptions;
  onValue: (value: CopyOptions) => void;
}

export function CopyFields({ labels, value, onValue }: Props) {
  const teams = ownTeams();
  const omitted = value.omit_labels ?? [];
  const set = (omit: string[], omitsAll: boolean, isDown: boolean) =>
    onValue({
      ...(omit.length > 0 && !omitsAll && { omit_labels: omit }),
      ...(omitsAll && { omit_all_labels: true }),
      ...(isDown && { link_down: true }),
    });
  const [omitsAll, isDown] = [value.omit_all_labels ?? false, value.link_down ?? false];
  const omit = (label: string, isOmitted: boolean) =>
    set(isOmitted ? [...omitted, label] : omitted.filter((other) => other !== label), omitsAll, isDown);
  const choices = omitsAll ? [] : labels.filter((label) => !teams.includes(label));
  return (
    <>
      <p class="muted">
        The original's labels give the copy its firewall rules, its rights as a peer, and its scheduled
        backups.
      </p>
      <Check checked={omitsAll} onValue={(checked) => set(omitted, checked, isDown)}>
        Leave out all labels{teams.length > 0 && " except that of the team"}
      </Check>
      {choices.map((label) => (
        <Check key={label} checked={omitted.includes(label)} onValue={(checked) => omit(label, checked)}>
          Leave out {label}
        </Check>
      ))}
      <Check checked={isDown} onValue={(checked) => set(omitted, omitsAll, checked)}>
        Start with the links down. The settings of each NIC bring its link up
      </Check>
    </>
  );
}
