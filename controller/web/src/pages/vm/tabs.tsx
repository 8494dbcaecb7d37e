// The tabs of a VM's page. The tab is a query parameter, so that changing it keeps the page and the keyboard focus.

import "../../parts/layout/tabs.css";

import type { JSX } from "preact";

import { vmLoad } from "../../api/load";
import type { Vm } from "../../api/types";
import { at, withQuery } from "../../lib/path";
import { query } from "../../lib/router";
import { LoadCharts } from "../../parts/load/load-charts";
import { BackupsPanel } from "./backups";
import { BootPanel } from "./boot";
import { DisksPanel } from "./disks";
import { FirewallPanel } from "./firewall";
import { ForwardsPanel } from "./forwards";
import { GuestPanel } from "./guest";
import { IoLimitsPanel } from "./io-limits";
import { MigrationsPanel } from "./migrations";
import { NicsPanel } from "./nics";
import { NotePanel } from "./note";
import { NowPanel } from "./now";
import { PlacementPanel } from "./placement";
import { SettingsPanel } from "./settings";
import { SnapshotsPanel } from "./snapshots";

interface Props {
  vm: Vm;
}

const TABS = {
  summary: { title: "Summary", Content: Summary },
  disks: { title: "Disks and boot", Content: Disks },
  network: { title: "Network", Content: Network },
  snapshots: { title: "Snapshots", Content: SnapshotsPanel },
  backups: { title: "Backups", Content: BackupsPanel },
  placement: { title: "Placement", Content: Placement },
} satisfies Record<string, { title: string; Content: (props: Props) => JSX.Element | null }>;

export type Tab = keyof typeof TABS;

const NAMES = Object.keys(TABS) as Tab[];

export function currentTab(): Tab {
  return NAMES.find((name) => name === query.value.get("tab")) ?? "summary";
}

export function tabAddress(vm: Vm, tab: Tab): string {
  return withQuery(at`/vms/${vm.name}`, { tab: tab === "summary" ? null : tab });
}

export function TabBar({ vm }: { vm: Vm }) {
  return (
    <nav class="tabs" aria-label="Parts of the VM">
      {NAMES.map((name) => (
        <a key={name} href={tabAddress(vm, name)} aria-current={name === currentTab() ? "page" : undefined}>
          {TABS[name].title}
        </a>
      ))}
    </nav>
  );
}

export function TabContent(props: Props) {
  const { Content } = TABS[currentTab()];
  return <Content {...props} />;
}

function Summary({ vm }: Props) {
  return (
    <>
      <div class="columns">
        <div class="stack">
          <NotePanel vm={vm} />
          <NowPanel vm={vm} />
        </div>
        <div class="stack">
          <SettingsPanel vm={vm} />
          <GuestPanel vm={vm} />
        </div>
      </div>
      <LoadCharts source={vmLoad(vm.name)} />
    </>
  );
}

function Disks({ vm }: Props) {
  return (
    <>
      <DisksPanel vm={vm} />
      <BootPanel vm={vm} />
      <IoLimitsPanel vm={vm} />
    </>
  );
}

function Network({ vm }: Props) {
  return (
    <>
      <NicsPanel vm={vm} />
      <div class="columns">
        <ForwardsPanel vm={vm} />
        <FirewallPanel vm={vm} />
      </div>
      <IoLimitsPanel vm={vm} />
    </>
  );
}

function Placement({ vm }: Props) {
  return (
    <>
      <PlacementPanel vm={vm} />
      <MigrationsPanel vm={vm} />
    </>
  );
}
