import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { firewallPolicies } from "../../api/sources";
import type { FirewallPolicy } from "../../api/types";
import { count, counted } from "../../lib/format";
import { at } from "../../lib/path";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Loaded } from "../../parts/feedback/loaded";
import { Page } from "../../parts/layout/page";
import { Panel } from "../../parts/layout/panel";
import { PolicyHints } from "../../parts/cluster/policy-notes";
import { PolicyDialog } from "./dialog";
import { ExplainPanel } from "./explain";

export function FirewallPage() {
  const live = useLive(firewallPolicies);
  const create = (
    <DialogButton
      icon="plus"
      why={forbidden("operator")}
      dialog={(close) => <PolicyDialog policy={null} onClose={close} />}
    >
      New policy
    </DialogButton>
  );
  return (
    <Page title="Firewall" actions={create}>
      <div class="columns">
        <Panel title="Policies" flush>
          <Loaded live={live}>{(policies) => <PolicyTable policies={policies} />}</Loaded>
        </Panel>
        <ExplainPanel />
      </div>
    </Page>
  );
}

function PolicyTable({ policies }: { policies: FirewallPolicy[] }) {
  if (policies.length === 0) return <p class="nothing">No firewall policies.</p>;
  return (
    <table>
      <thead>
        <tr>
          <th>Policy</th>
          <th class="wide">Inbound</th>
          <th class="wide">Outbound</th>
          <th class="number">VMs</th>
        </tr>
      </thead>
      <tbody>
        {policies.map((policy) => (
          <tr key={policy.name}>
            <th scope="row" class="wrap">
              <a href={at`/firewall/${policy.name}`}>{policy.name}</a>
              <div class="small muted">{policy.vms}</div>
              <PolicyHints policy={policy} />
            </th>
            <td class="wide">{summary(policy.inbound)}</td>
            <td class="wide">{summary(policy.outbound)}</td>
            <td class="number">{count(policy.members.length)}</td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function summary(rules: FirewallPolicy["inbound"]): string {
  if (!rules) return "not filtered";
  return rules.length === 0 ? "allows nothing" : counted(rules.length, "rule");
}
