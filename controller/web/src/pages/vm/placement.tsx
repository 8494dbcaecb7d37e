import { useLive } from "../../api/live";
import { placement } from "../../api/sources";
import type { HostFit, Vm } from "../../api/types";
import { counted } from "../../lib/format";
import { at } from "../../lib/path";
import { currentHostOf } from "../../lib/placement";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Name, unbroken } from "../../parts/text/unbroken";

/** The hosts that could run the VM, and why the others cannot. */
export function PlacementPanel({ vm }: { vm: Vm }) {
  const live = useLive(placement(vm.name));
  return (
    <Panel title="Candidate hosts" flush>
      <Loaded live={live}>
        {({ hosts }) => (
          <table>
            <tbody>
              {hosts.map((fit) => (
                <tr key={fit.host}>
                  <th class="wrap">
                    <a href={at`/hosts/${fit.host}`}>
                      <Name>{fit.host}</Name>
                    </a>
                  </th>
                  <td class="wrap">{fit.host === currentHostOf(vm) ? "current host" : <Fit fit={fit} />}</td>
                </tr>
              ))}
            </tbody>
          </table>
        )}
      </Loaded>
    </Panel>
  );
}

function Fit({ fit }: { fit: HostFit }) {
  if (fit.obstacle) return <span class="muted">{unbroken(fit.obstacle.message)}</span>;
  const unmet = fit.unmet_preferences > 0 && `, ${counted(fit.unmet_preferences, "preference")} not met`;
  const free = `, ${Math.round(fit.memory_free_permille / 10)} % of memory free with this VM`;
  return (
    <>
      <Status tone="good">{fit.best ? "fits best" : "fits"}</Status>
      <span class="muted">
        {!fit.capacity_hidden && free}
        {unmet}
      </span>
      {fit.blocked_network && (
        <div class="small text-warn">
          chosen last, because its firewall drops the traffic of network {fit.blocked_network}
        </div>
      )}
    </>
  );
}
