// The frame around every page: navigation, current user and connection status.

import "./shell.css";

import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";

import { silentSinceMs } from "../../api/client";
import { link } from "../../api/events";
import { useLive } from "../../api/live";
import { logOut, seesCluster, session } from "../../api/session";
import { activeOperations } from "../../api/sources";
import { now } from "../../lib/clock";
import { span } from "../../lib/format";
import { path } from "../../lib/router";
import { useAction } from "../feedback/action";
import { Button } from "../buttons/button";
import { Icon, type IconName } from "../buttons/icon";
import { SideEffectNotice } from "../feedback/side-effects";
import { ThemeSwitch } from "./theme-switch";
import { Toasts } from "../feedback/toasts";

const PLACES: readonly (readonly [address: string, name: string, icon: IconName])[] = [
  ["/", "Overview", "overview"],
  ["/vms", "VMs", "vm"],
  ["/migrations", "Migrations", "move"],
  ["/hosts", "Hosts", "host"],
  ["/storage", "Storage", "disk"],
  ["/backups", "Backups", "archive"],
  ["/networks", "Networks", "network"],
  ["/firewall", "Firewall", "shield"],
  ["/cluster", "Cluster", "settings"],
  ["/maintenance", "Maintenance", "tool"],
  ["/operations", "Operations", "tasks"],
  ["/activity", "Activity", "activity"],
  ["/notifications", "Notifications", "bell"],
  ["/access", "Access", "people"],
];
/** Pages hidden from users who have only label-scoped roles. */
const OF_CLUSTER = ["/", "/hosts", "/cluster", "/maintenance", "/notifications"];

/** Delay before a lost connection is reported, which hides brief outages such as a controller restart. */
const WORTH_SAYING_MS = 3000;
/** Delay before a lost event stream is reported. Pages still poll in the meantime. */
const LATE_MS = 20_000;

export function Shell({ children }: { children: ComponentChildren }) {
  const [isOpen, setOpen] = useState(false);
  const here = path.value;
  useEffect(() => setOpen(false), [here]);
  const places = PLACES.filter(([address]) => seesCluster() || !OF_CLUSTER.includes(address));
  return (
    <div class="shell">
      <a class="skip" href="#content">
        Skip to the content
      </a>
      <header class={`side ${isOpen ? "open" : ""}`}>
        <div class="top">
          <a class="brand" href="/">
            <img src="/icon.svg" alt="" width="22" height="22" />
            Drover
          </a>
          <div class="opener">
            <Button look="quiet" icon={isOpen ? "close" : "menu"} onClick={() => setOpen(!isOpen)}>
              {isOpen ? "Close" : "Menu"}
            </Button>
          </div>
        </div>
        <nav aria-label="Pages">
          <ul>
            {places.map(([address, name, icon]) => (
              <li key={address}>
                <a href={address} aria-current={isWithin(here, address) ? "page" : undefined}>
                  <Icon name={icon} />
                  {name}
                  {address === "/operations" && <ActiveCount />}
                </a>
              </li>
            ))}
          </ul>
        </nav>
        <Foot />
      </header>
      <div class="beside">
        <Connection />
        <main id="content" tabIndex={-1}>
          <SideEffectNotice />
          {children}
        </main>
      </div>
      <Toasts />
    </div>
  );
}

function isWithin(here: string, address: string): boolean {
  return here === address || (address !== "/" && here.startsWith(`${address}/`));
}

function ActiveCount() {
  const { value } = useLive(activeOperations);
  if (!value || value.items.length === 0) return null;
  return (
    <>
      {" "}
      <span class="count">
        {value.items.length}
        {value.next_page !== null && "+"}
        <span class="for-readers"> in progress</span>
      </span>
    </>
  );
}

function Foot() {
  const leaving = useAction();
  const current = session.value;
  if (current.state !== "in") return null;
  const { caller, roles } = current.session;
  return (
    <div class="foot">
      <div class="wrap">
        {caller.replace(/^user\//, "")}
        <div class="muted">
          {roles.map(({ role, vms }) => (vms ? `${role} for ${vms}` : role)).join(", ")}
        </div>
      </div>
      <ThemeSwitch />
      <Button look="quiet" little icon="leave" busy={leaving.busy} onClick={() => leaving.run(logOut)}>
        Log out
      </Button>
    </div>
  );
}

function Connection() {
  const { state, sinceMs } = link.value;
  const silentMs = now.value - (silentSinceMs.value ?? now.value);
  const deafMs = state === "lost" ? now.value - sinceMs : 0;
  return (
    <div role="status">
      {silentMs > WORTH_SAYING_MS ? (
        <div class="banner">
          No connection to the controller
          <span aria-hidden="true"> for {span(silentMs)}</span>: the data shown may be out of date. Retrying…
        </div>
      ) : (
        deafMs > LATE_MS && (
          <div class="banner">Updates are delayed: the controller's event stream is unavailable.</div>
        )
      )}
    </div>
  );
}
