import type { Vm } from "../../api/types";
import { Panel } from "../../parts/layout/panel";

export function ForwardsPanel({ vm }: { vm: Vm }) {
  return (
    <Panel title="Port forwards" flush>
      {vm.forwards.length === 0 ? (
        <p class="nothing">No port is forwarded to this VM.</p>
      ) : (
        <table>
          <thead>
            <tr>
              <th>External port</th>
              <th>VM port</th>
              <th>Network</th>
            </tr>
          </thead>
          <tbody>
            {vm.forwards.map(({ network, protocol, port, vm_port, address, closed }) => (
              <tr key={`${network} ${protocol}/${port}`}>
                <th>
                  {protocol}/{port}
                  <div class="small muted">{address === null ? "no address" : `of ${address}`}</div>
                  {closed && <div class="small text-warn">closed: the VM has no NIC in this network</div>}
                </th>
                <td>{vm_port}</td>
                <td class="wrap">{network}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </Panel>
  );
}
