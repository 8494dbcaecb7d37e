import { activeOperationsOn } from "../../api/sources";
import type { Vm } from "../../api/types";
import { OperationTable, useOperations } from "../../parts/cluster/operation";
import { Panel } from "../../parts/layout/panel";

/** Renders nothing if the VM has no active operation. */
export function OperationsPanel({ vm }: { vm: Vm }) {
  const active = useOperations(activeOperationsOn(`vm/${vm.name}`)).value?.items ?? [];
  if (active.length === 0) return null;
  return (
    <Panel title="Operations" flush>
      <OperationTable operations={active} />
    </Panel>
  );
}
