// Bulk actions on the selected VMs.

import { useState } from "preact/hooks";

import { readAll } from "../../api/client";
import type { PagedList } from "../../api/paged";
import { forbidden } from "../../api/session";
import type { Vm } from "../../api/types";
import { remove, shutdown, start, stop, type VmAction } from "../../api/vm-actions";
import { counted } from "../../lib/format";
import { useAction } from "../../parts/action";
import { BulkDialog } from "../../parts/bulk";
import { Button } from "../../parts/button";
import type { Filters } from "./filters";

/** The selected VMs, by name. */
export type Chosen = ReadonlyMap<string, Vm>;

export interface ChosenProps {
  chosen: Chosen;
  setChosen: (chosen: Chosen) => void;
}

const ACTIONS = [start, shutdown, stop, remove];

export function choose(vms: readonly Vm[]): Chosen {
  return new Map(vms.map((vm) => [vm.name, vm]));
}

export function ChosenBar({
  chosen,
  setChosen,
  list,
  filters,
}: ChosenProps & { list: PagedList<"/vms">; filters: Filters }) {
  const [action, setAction] = useState<VmAction | null>(null);
  const reading = useAction();
  const { pages } = list;
  const mayBeMore = !pages.complete && chosen.size >= pages.count;
  const chooseAll = () =>
    reading.run(async () => setChosen(choose(await readAll("/vms", { query: filters }))));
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
          onClick={() => setAction(each)}
        >
          {each.verb}
        </Button>
      ))}
      <Button little look="quiet" onClick={() => setChosen(choose([]))}>
        Clear selection
      </Button>
      {action && <BulkDialog action={action} vms={[...chosen.keys()]} onClose={() => setAction(null)} />}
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
