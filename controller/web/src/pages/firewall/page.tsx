// A firewall policy: its rules, and its VMs with their dropped packets.

import { prepare } from "../../api/dry-run";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { firewallPolicy, firewallStatus } from "../../api/sources";
import type { FirewallPolicy, FirewallRule, FirewallStatus } from "../../api/types";
import { ruleText } from "../../lib/firewall";
import { counted } from "../../lib/format";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { droppedPackets, Enforcement } from "../../parts/vms/firewall-status";
import { Loaded } from "../../parts/feedback/loaded";
import { Page } from "../../parts/layout/page";
import { Facts, Panel } from "../../parts/layout/panel";
import { PolicyNotes } from "../../parts/cluster/policy-notes";
import { Name } from "../../parts/text/unbroken";
import { PolicyDialog } from "./dialog";

export function FirewallPolicyPage({ name }: { name: string }) {
  const live = useLive(firewallPolicy(name));
  return (
    <Page
      title={name}
      parent={["/firewall", "Firewall"]}
      actions={live.value && <Actions policy={live.value} />}
    >
      {live.value && <PolicyNotes policy={live.value} />}
      <Loaded live={live}>
        {({ vms, members, inbound, outbound, revision }) => (
          <>
            <Panel title="Rules">
              <Facts
                facts={[
                  ["Selector", vms],
                  ["Selects", counted(members.length, "VM")],
                  ["Inbound", ruleLines(inbound, "from")],
                  ["Outbound", ruleLines(outbound, "to")],
                  ["Revision", revision],
                ]}
              />
            </Panel>
            <MembersPanel policy={name} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function ruleLines(rules: FirewallRule[] | null, preposition: "from" | "to") {
  if (!rules) return "not filtered";
  if (rules.length === 0) return "allows nothing";
  return rules.map((rule, index) => <div key={index}>allows {ruleText(rule, preposition)}</div>);
}

function Actions({ policy }: { policy: FirewallPolicy }) {
  const { name } = policy;
  const why = forbidden("operator");
  const request = prepare("DELETE", "/firewall-policies/{firewall}", { path: { firewall: name } });
  const remove = async () => {
    await request.send();
    navigate("/firewall");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Delete the policy ${name}?`}
      submit="Delete the policy"
      loses="VMs without another policy are no longer filtered. The others lose the connections that only this policy allows."
      request={request}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <>
      <DialogButton why={why} dialog={(close) => <PolicyDialog policy={policy} onClose={close} />}>
        Change
      </DialogButton>
      <DialogButton look="danger" why={why} dialog={confirm}>
        Delete
      </DialogButton>
    </>
  );
}

function MembersPanel({ policy }: { policy: string }) {
  const live = useLive(firewallStatus({ policy }));
  return (
    <Panel title="VMs" flush>
      <Loaded live={live}>
        {({ items, next_page }) => (
          <>
            <MemberTable members={items} />
            {next_page !== null && <p class="nothing">Only the first {items.length} VMs are listed.</p>}
          </>
        )}
      </Loaded>
    </Panel>
  );
}

function MemberTable({ members }: { members: FirewallStatus[] }) {
  if (members.length === 0) return <p class="nothing">No VM matches the selector.</p>;
  return (
    <table>
      <thead>
        <tr>
          <th>VM</th>
          <th class="wide">Host</th>
          <th>Rules</th>
          <th class="wide">Dropped packets</th>
        </tr>
      </thead>
      <tbody>
        {members.map((status) => (
          <tr key={status.vm}>
            <th scope="row" class="wrap">
              <a href={at`/vms/${status.vm}`}>{status.vm}</a>
            </th>
            <td class="wide">
              <Name>{status.host}</Name>
            </td>
            <td>
              <Enforcement status={status} />
            </td>
            <td class="wide wrap">{droppedPackets(status)}</td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}
