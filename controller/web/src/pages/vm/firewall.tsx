import { needsUpgrade } from "../../api/errors";
import { useLive } from "../../api/live";
import { firewallStatus } from "../../api/sources";
import type { FirewallStatus, Vm } from "../../api/types";
import { at } from "../../lib/path";
import { droppedPackets, Enforcement } from "../../parts/vms/firewall-status";
import { Loaded } from "../../parts/feedback/loaded";
import { Facts, Panel } from "../../parts/layout/panel";

export function FirewallPanel({ vm }: { vm: Vm }) {
  const live = useLive(firewallStatus({ vm: vm.name }));
  // Hide the panel if the cluster is too old or the VM was deleted; the VM page reports a deletion.
  if (live.error && (needsUpgrade(live.error) || live.error.status === 404)) return null;
  return (
    <Panel title="Firewall">
      <Loaded live={live}>{({ items }) => <Details status={items[0]} />}</Loaded>
    </Panel>
  );
}

function Details({ status }: { status: FirewallStatus | undefined }) {
  if (!status) return <p class="muted">No policy filters this VM.</p>;
  const links = status.policies.map((name) => (
    <a key={name} href={at`/firewall/${name}`}>
      {name}
    </a>
  ));
  return (
    <Facts
      facts={[
        ["Policies", <div class="row">{links}</div>],
        ["Rules", <Enforcement status={status} />],
        ["Dropped packets", droppedPackets(status)],
      ]}
    />
  );
}
