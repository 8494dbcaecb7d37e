// The backups of all VMs, their stores and their policies.

import "../../parts/layout/tabs.css";

import { seesCluster } from "../../api/session";
import { Page } from "../../parts/layout/page";
import { Panel } from "../../parts/layout/panel";
import { PoliciesPanel } from "./policies";
import { StatusTable } from "./status";
import { NewestBackupsPanel, StoredBackups } from "./stored";
import { StoresPanel } from "./stores";

const TABS = {
  Status: { href: "/backups", Content: StatusTable },
  Contents: { href: "/backups/contents", Content: NewestBackupsPanel },
  Stores: { href: "/backups/stores", Content: StoresPanel },
  Policies: { href: "/backups/policies", Content: PoliciesPanel },
};
const OF_TEAMS = ["Status", "Contents"];

export function BackupsPage({ tab }: { tab: keyof typeof TABS }) {
  const { Content } = TABS[tab];
  const shown = Object.entries(TABS).filter(([name]) => seesCluster() || OF_TEAMS.includes(name));
  const tabs = (
    <nav class="tabs" aria-label="Parts of backups">
      {shown.map(([name, { href }]) => (
        <a key={name} href={href} aria-current={name === tab ? "page" : undefined}>
          {name}
        </a>
      ))}
    </nav>
  );
  return (
    <Page title="Backups" filling={tab === "Status"} state={tabs}>
      <Content />
    </Page>
  );
}

/** The backups of a VM, which need not exist in this cluster. */
export function VmBackupsPage({ uuid }: { uuid: string }) {
  return (
    <Page title="Backups of a VM" parent={["/backups", "Backups"]}>
      <Panel title="Stored backups" flush>
        <StoredBackups vm={uuid} />
      </Panel>
    </Page>
  );
}
