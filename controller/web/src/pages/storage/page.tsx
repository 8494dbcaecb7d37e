// The cluster's volumes, images and pools.

import "../../parts/tabs.css";

import { seesCluster } from "../../api/session";
import { Page } from "../../parts/page";
import { ImagesPanel } from "./images";
import { PoolsPanel } from "./pools";
import { Volumes } from "./volumes";

const TABS = {
  Volumes: { href: "/storage", Content: Volumes },
  Images: { href: "/storage/images", Content: ImagesPanel },
  Pools: { href: "/storage/pools", Content: PoolsPanel },
};

export function StoragePage({ tab }: { tab: keyof typeof TABS }) {
  const { Content } = TABS[tab];
  const shown = Object.entries(TABS).filter(([name]) => seesCluster() || name !== "Pools");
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
    </Page>
  );
}
