// Moves the volumes of a VM that does not run. The VM's page shows the operation.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Placement, Vm } from "../../api/types";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Notice, Problem } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { TargetPoolField } from "../../parts/storage/pool-field";
import { Name } from "../../parts/text/unbroken";

export function StoppedTargets({ vm, placement }: { vm: Vm; placement: Placement }) {
  const [pool, setPool] = useState("");
  const starting = useAction({ quiet: true });
  const move = (to: string) =>
    starting.run(async () => {
      const body = { to, ...(pool !== "" && { pool }) };
      await change("POST", "/vms/{vm}/move", { path: { vm: vm.name }, body });
      touch(`vm/${vm.name}`, "volume/");
      navigate(at`/vms/${vm.name}`);
    });
  return (
    <>
      <Notice tone="info">
        The VM is {vm.state}. The volumes that the target cannot reach are copied there, or all of them if you
        choose a pool. If the VM is pinned, its pin moves too. Its next start prefers the target.
      </Notice>
      {starting.error && <Problem error={starting.error} />}
      <Panel title="Target host" flush>
        <table class="targets">
          <tbody>
            {placement.hosts.map(({ host, obstacle }) => (
              <tr key={host}>
                <th class="wrap">
                  <Name>{host}</Name>
                </th>
                <td class="wrap muted">{obstacle?.message ?? "The VM can start here already"}</td>
                <td class="number">
                  <Button
                    why={forbidden("operator", vm.spec.labels)}
                    busy={starting.busy}
                    label={`Migrate to ${host}`}
                    onClick={() => move(host)}
                  >
                    Migrate
                  </Button>
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </Panel>
      <TargetPoolField value={pool} onValue={setPool} />
    </>
  );
}
