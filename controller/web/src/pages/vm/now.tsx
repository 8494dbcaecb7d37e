import { change } from "../../api/client";
import { forbidden } from "../../api/session";
import type { NewMigration, Vm } from "../../api/types";
import { mib } from "../../lib/format";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Facts, Panel } from "../../parts/layout/panel";
import { Ago } from "../../parts/text/time";
import { Name } from "../../parts/text/unbroken";

/** The VM's current host, and when and why it was placed there. */
export function NowPanel({ vm }: { vm: Vm }) {
  const { placement, memory, vmm } = vm;
  const isRunning = vm.state === "running" || vm.state === "paused";
  return (
    <Panel title="Status">
      <Facts
        facts={[
          [
            isRunning ? "Runs on" : "Last host",
            placement.host && (
              <a href={at`/hosts/${placement.host}`}>
                <Name>{placement.host}</Name>
              </a>
            ),
          ],
          ["Next start prefers", vm.next_host],
          ["Start reason", vm.started_because],
          ["Started", vm.started_ms !== null && <Ago ms={vm.started_ms} />],
          ["Restarts", vm.restarts > 0 && `${vm.restarts} since it was started`],
          ["Run epoch", placement.epoch > 0 && placement.epoch],
          ["Guest memory", memory && guestMemory(memory)],
          ["VMM", vmm && <Vmm vm={vm} version={vmm.version} />],
          ["Created", <Ago key="created" ms={vm.created_ms} />],
          ["UUID", vm.uuid && <code>{vm.uuid}</code>],
        ]}
      />
    </Panel>
  );
}

function guestMemory({ actual_mib, target_mib, driver }: NonNullable<Vm["memory"]>): string {
  if (!driver) return "the guest has no balloon driver";
  return actual_mib === target_mib ? mib(actual_mib) : `${mib(actual_mib)}, target ${mib(target_mib)}`;
}

/** The VMM version and its upgrade button. An upgrade pauses the guest for some milliseconds. */
function Vmm({ vm, version }: { vm: Vm; version: string }) {
  const upgrading = useAction();
  if (!vm.upgrade_due) return <>{version}</>;
  const upgrade = async () => {
    const body: NewMigration = { vm: vm.name, upgrade: true };
    const { id } = await change("POST", "/migrations", { body });
    navigate(at`/migrations/${id}`);
  };
  return (
    <span class="row">
      {version}, outdated
      <Button
        little
        why={forbidden("operator", vm.spec.labels)}
        busy={upgrading.busy}
        onClick={() => upgrading.run(upgrade)}
      >
        Live upgrade
      </Button>
    </span>
  );
}
