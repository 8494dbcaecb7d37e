// A network: its settings, its problems and its VMs.

import { prepare } from "../../api/dry-run";
import { useLive } from "../../api/live";
import { forbidden, seesCluster } from "../../api/session";
import { network as networkSource } from "../../api/sources";
import type { Network } from "../../api/types";
import { count, counted } from "../../lib/format";
import { kindOf } from "../../lib/networks";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Loaded } from "../../parts/feedback/loaded";
import { Notice } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { Facts, Panel } from "../../parts/layout/panel";
import { unbroken } from "../../parts/text/unbroken";
import { ChangeDialog, PERMISSIONS } from "./dialogs";
import { ForwardsPanel } from "./forwards";
import { NetworkStatus } from "./list";
import { NatPanel } from "./nat";

/** Maximum number of hosts, VMs and problems listed. */
const NAMED_MAX = 30;

export function NetworkPage({ name }: { name: string }) {
  const live = useLive(networkSource(name));
  const network = live.value;
  return (
    <Page
      title={name}
      parent={["/networks", "Networks"]}
      state={network && <NetworkStatus network={network} />}
      actions={network && <Actions network={network} />}
    >
      <Loaded live={live}>{(found) => <Details network={found} />}</Loaded>
    </Page>
  );
}

function Actions({ network }: { network: Network }) {
  const { name, subnet, vms } = network;
  const denied = forbidden("operator");
  const request = prepare("DELETE", "/networks/{network}", { path: { network: name } });
  const remove = async () => {
    await request.send();
    navigate("/networks");
  };
  return (
    <>
      <DialogButton
        why={denied ?? (subnet ? null : "The network has no subnet")}
        dialog={(close) => <ChangeDialog network={network} onClose={close} />}
      >
        Change addresses
      </DialogButton>
      <DialogButton
        look="danger"
        why={denied ?? (vms.length > 0 ? `The network has ${counted(vms.length, "VM")}` : null)}
        dialog={(close) => (
          <Confirm
            title={`Delete ${name}?`}
            submit={`Delete ${name}`}
            loses="The network's settings are lost."
            request={request}
            onSubmit={remove}
            onClose={close}
          />
        )}
      >
        Delete
      </DialogButton>
    </>
  );
}

function Details({ network }: { network: Network }) {
  const allowed = PERMISSIONS.filter(([key]) => network[key]).map(([, text]) => text);
  return (
    <>
      {network.problems.slice(0, NAMED_MAX).map((problem) => (
        <Notice key={problem} tone="warn">
          {unbroken(problem)}
        </Notice>
      ))}
      <div class="columns">
        <Panel title="Network">
          <Facts
            facts={[
              ["Kind", kindOf(network)],
              ["MTU", network.mtu],
              ["Guests may", allowed.join(", ")],
              ["Hosts", seesCluster() ? <Links kind="hosts" names={network.hosts} /> : network.hosts.length],
              ["VMs", <Links kind="vms" names={network.vms} />],
            ]}
          />
        </Panel>
        <Panel title="Addresses">
          <Facts
            facts={[
              ["Subnet", network.subnet ?? "none; the cluster assigns no addresses"],
              ["Gateway", network.gateway],
              ["Range", network.range],
              ["Excluded", network.excluded.join(", ")],
              ["DNS servers", network.dns.join(", ")],
            ]}
          />
        </Panel>
      </div>
      {network.nat && (
        <div class="columns">
          <NatPanel network={network} />
          <ForwardsPanel network={network} />
        </div>
      )}
    </>
  );
}

function Links({ kind, names }: { kind: "hosts" | "vms"; names: string[] }) {
  return (
    <div class="row">
      {names.length === 0 && "none"}
      {names.slice(0, NAMED_MAX).map((name) => (
        <a key={name} href={at`/${kind}/${name}`}>
          {name}
        </a>
      ))}
      {names.length > NAMED_MAX && `and ${count(names.length - NAMED_MAX)} more`}
    </div>
  );
}
