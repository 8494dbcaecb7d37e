// The cluster's volumes, images, pools, Ceph and trash.

import "../../parts/layout/tabs.css";

import { useLive } from "../../api/live";
import { seesCluster } from "../../api/session";
import { ceph } from "../../api/sources";
import { Page } from "../../parts/layout/page";
import { DeletedVmsSnapshots } from "../vm/snapshots";
import { CephSection } from "./ceph";
import { ImagesPanel } from "./images";
import { PoolsPanel } from "./pools";
import { TrashPanel } from "./trash";
import { Volumes } from "./volumes";

const TABS = {
  Volumes: { href: "/storage", Content: Volumes },
  Images: { href: "/storage/images", Content: ImagesPanel },
  Pools: { href: "/storage/pools", Content: PoolsPanel },
  Ceph: { href: "/storage/ceph", Content: CephSection },
  Trash: { href: "/storage/trash", Content: TrashPanel },
};

export function StoragePage({ tab }: { tab: keyof typeof TABS }) {
  const { Content } = TABS[tab];
  const clusters = useLive(seesCluster() && tab !== "Ceph" ? ceph(60_000) : null).value?.clusters ?? [];
  const isHidden: Partial<Record<string, boolean>> = {
    Pools: !seesCluster(),
    Ceph: tab !== "Ceph" && clusters.length === 0,
  };
  const shown = Object.entries(TABS).filter(([name]) => !isHidden[name]);
  const tabs = (
    <nav class="tabs" aria-label="Kinds of storage">
      {shown.map(([name, { href }]) => (
        <a key={name} href={href} aria-current={name === tab ? "page" : undefined}>
          {name}
        </a>
      ))}
    </nav>
  );
  return (
    <Page title="Storage" filling={tab === "Volumes"} state={tabs}>
      <Content />
      {tab === "Trash" && <DeletedVmsSnapshots />}
    </Page>
  );
}
