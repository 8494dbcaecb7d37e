// The cluster's pools and volumes.

import { Page } from "../../parts/page";
import { PoolsPanel } from "./pools";
import { VolumesPanel } from "./volumes";

export function StoragePage() {
  return (
    <Page title="Storage">
      <PoolsPanel />
      <VolumesPanel />
    </Page>
  );
}
