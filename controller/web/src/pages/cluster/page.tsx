// Cluster-wide settings and administration.

import { Page } from "../../parts/layout/page";
import { BackupPanel } from "./backup";
import { BalancePanel } from "./balance";
import { CertificatesPanel } from "./certificates";
import { PolicyPanel } from "./policy";
import { SettingsPanel } from "./settings";
import { ShutdownPanel } from "./shutdown";
import { UndecidedHostsPanel } from "./undecided-hosts";
import { WitnessesPanel } from "./witnesses";

export function ClusterPage() {
  return (
    <Page title="Cluster">
      <UndecidedHostsPanel />
      <div class="columns">
        <PolicyPanel />
        <BackupPanel />
      </div>
      <div class="columns">
        <SettingsPanel />
        <ShutdownPanel />
      </div>
      <WitnessesPanel />
      <BalancePanel />
      <CertificatesPanel />
    </Page>
  );
}
