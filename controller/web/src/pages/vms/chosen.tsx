// Bulk actions on the selected VMs.

import { readAll } from "../../api/client";
import type { PagedList } from "../../api/paged";
import { forbidden } from "../../api/session";
import type { Vm } from "../../api/types";
import { remove, shutdown, start, stop, type VmAction } from "../../api/vm-actions";
import { counted } from "../../lib/format";
import { type Selection, stillListed } from "../../lib/selection";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import type { Filters } from "./filters";

/** The selected VMs, by name. */
export type Chosen = Selection<Vm>;

export interface ChosenProps {
  chosen: Chosen;
  setChosen: (chosen: Chosen | ((old: Chosen) => Chosen)) => void;
}

const ACTIONS = [start, shutdown, stop, remove];

export function choose(vms: readonly Vm[]): Chosen {
  return new Map(vms.map((vm) => [vm.name, vm]));
}

interface ChosenBarProps extends ChosenProps {
  list: PagedList<"/vms">;
  filters: Filters;
  onAction: (action: VmAction) => void;
}

export function ChosenBar({ chosen, setChosen, list, filters, onAction }: ChosenBarProps) {
  const reading = useAction();
  const { pages } = list;
  const mayBeMore = !pages.complete && chosen.size >= pages.count;
  const readMatching = () => readAll("/vms", { query: filters });
  const chooseAll = () => reading.run(async () => setChosen(choose(await readMatching())));
  // Only the visible rows are up to date, so check the others first.
  const ask = (action: VmAction) =>
    reading.run(async () => {
      const items = await readMatching();
      setChosen((old) => stillListed(old, [{ items, isLast: true }]));
      onAction(action);
    });
  return (
    <div class="chosen" role="region" aria-label="Selected VMs">
      <strong>{counted(chosen.size, "VM")} selected</strong>
      {mayBeMore && (
        <Button little busy={reading.busy} onClick={chooseAll}>
          Select all matching
        </Button>
      )}
      {ACTIONS.map((each) => (
        <Button
          key={each.verb}
          little
          look={each.loses ? "danger" : undefined}
          why={whyNot(each, chosen)}
          busy={reading.busy}
          onClick={() => ask(each)}
        >
          {each.verb}
        </Button>
      ))}
      <Button little look="quiet" onClick={() => setChosen(choose([]))}>
        Clear selection
      </Button>
    </div>
  );
}

/** Checks only the user's role. The cluster checks whether the action is possible for each VM. */
function whyNot({ role }: VmAction, chosen: Chosen): string | null {
  for (const vm of chosen.values()) {
    const reason = forbidden(role, vm.spec.labels);
    if (reason) return reason;
  }
  return null;
}
