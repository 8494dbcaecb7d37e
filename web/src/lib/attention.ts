// What needs a person now, the worst first.

import type { Cluster, Host, Page, Vm, VmState } from "../api/types";
import { bytes, counted, percent, span } from "./format";
import { at, withQuery } from "./path";

export interface Matter {
  /** `bad`: something does not run, or soon will not. */
  tone: "bad" | "warn";
  title: string;
  detail: string | null;
  /** Where one can do something about it. */
  href: string | null;
}

/** As `ctl cluster status` warns. */
const CERTIFICATE_SOON_S = 60 * 86_400;
/** As the alerts for Prometheus. */
const POOL_FREE_MIN = 0.1;
const POOL_FREE_CRITICAL = 0.03;
/** VMs of a state that are named one by one. */
const NAMED_MAX = 5;

export function ofCluster(cluster: Cluster, nowMs: number): Matter[] {
  const matters: Matter[] = [];
  const { members, awaited_hosts, ca_until_s } = cluster;
  if (cluster.shutdown) matters.push(ofShutdown(cluster.shutdown));
  const level = cluster.feature_level;
  if (level?.held && level.supported > level.current) {
    matters.push({
      tone: "warn",
      title: `The feature level is held at ${level.current}`,
      detail: `The features of level ${level.supported} are unavailable until you release it`,
      href: "/cluster",
    });
  }
  const missing = members.filter(({ role }) => role === "unreachable");
  const spare = Math.ceil(members.length / 2) - 1 - missing.length;
  for (const { name, addr } of missing) {
    matters.push({
      tone: "bad",
      title: `Controller ${name} is unreachable`,
      detail:
        spare > 0
          ? `Address: ${addr}. The cluster tolerates ${counted(spare, "more controller failure")}`
          : `Address: ${addr}. If another controller fails, the cluster rejects changes and highly available VMs pause`,
      href: null,
    });
  }
  if (awaited_hosts !== null && awaited_hosts.length > 0) {
    matters.push({
      tone: "bad",
      title: "The cluster was restored from a backup and is waiting for hosts",
      detail: `No VM starts, migrates or stops until these hosts have reported their VMs: ${awaited_hosts.join(", ")}`,
      href: "/hosts",
    });
  }
  const ends = certificate("The cluster's CA", ca_until_s, nowMs, null);
  if (ends) matters.push(ends);
  for (const { name, certificate_until_s } of members) {
    const matter = certificate(`The certificate of controller ${name}`, certificate_until_s, nowMs, null);
    if (matter) matters.push(matter);
  }
  return matters;
}

export function ofShutdown(shutdown: NonNullable<Cluster["shutdown"]>): Matter {
  const { phase, vms_running, vms_unreachable, rebooted_hosts } = shutdown;
  const stopped =
    rebooted_hosts.length > 0
      ? `Waiting for hosts to reboot (back: ${rebooted_hosts.join(", ")})`
      : "The machines can be powered off";
  const lost =
    vms_unreachable > 0 ? `. ${counted(vms_unreachable, "VM")} on lost hosts could not be shut down` : "";
  return {
    tone: "bad",
    title: phase === "stopped" ? "The cluster is shut down" : "The cluster is shutting down",
    detail: (phase === "stopped" ? stopped : `${counted(vms_running, "VM")} still running`) + lost,
    href: "/cluster",
  };
}

export function ofHosts(hosts: readonly Host[], nowMs: number): Matter[] {
  if (hosts.length === 0) {
    const title = "The cluster has no hosts";
    return [{ tone: "warn", title, detail: "Add a host to run VMs", href: "/add/host" }];
  }
  return [...hosts.flatMap((host) => ofHost(host, nowMs)), ...ofPools(hosts)];
}

function ofHost(host: Host, nowMs: number): Matter[] {
  const href = at`/hosts/${host.name}`;
  const matters: Matter[] = [];
  const add = (tone: Matter["tone"], title: string, detail: string | null = null) =>
    matters.push({ tone, title, detail, href });
  if (host.state === "down") {
    const waiting = host.vms > 0 ? `. ${counted(host.vms, "VM")} still placed there` : "";
    add("bad", `Host ${host.name} is down`, `Down for ${span(nowMs - host.changed_ms)}${waiting}`);
  }
  if (host.problem) {
    const isSlow = host.problem.code === "data_folder_slow";
    add(
      isSlow ? "warn" : "bad",
      `The data folder of host ${host.name} is ${isSlow ? "slow" : "unusable"}`,
      host.problem.message,
    );
  }
  if (host.outage) {
    add(
      "bad",
      `Host ${host.name} has lost ${host.outage.code === "pool_lost" ? "a pool" : "a network"}`,
      host.outage.message,
    );
  }
  if (host.quarantined_ms !== null) {
    add(
      "warn",
      `Host ${host.name} is quarantined`,
      "The host was lost three times within an hour and accepts no new VMs",
    );
  }
  if (host.bmc_check_problem) {
    add("warn", `The BMC of host ${host.name} is unusable`, host.bmc_check_problem.message);
  }
  if (host.bmc_problem) add("warn", `Host ${host.name} could not be powered off`, host.bmc_problem.message);
  if (host.drain?.phase === "failed") {
    add("warn", `Host ${host.name} could not be drained`, host.drain.reason?.message ?? null);
  }
  for (const [what, finding] of [
    ["networks", host.networking],
    ["NBD exports", host.exports],
    ["sandbox", host.sandbox],
  ] as const) {
    if (finding !== null && finding !== "ok")
      add("warn", `Host ${host.name} has a problem with its ${what}`, finding);
  }
  const ends = certificate(`The certificate of host ${host.name}`, host.certificate_until_s, nowMs, href);
  return ends ? [...matters, ends] : matters;
}

/** Hosts share pools, so each pool is named once. */
function ofPools(hosts: readonly Host[]): Matter[] {
  const matters = new Map<string, Matter>();
  for (const { name: host, pool_status } of hosts.filter(({ state }) => state === "up")) {
    for (const { name, size_bytes, free_bytes, problem } of pool_status) {
      const href = at`/hosts/${host}`;
      if (problem !== null) {
        matters.set(`${name} ${host}`, {
          tone: "warn",
          title: `Host ${host} cannot use pool ${name}`,
          detail: problem,
          href,
        });
      } else if (size_bytes > 0 && free_bytes < size_bytes * POOL_FREE_MIN) {
        matters.set(name, {
          tone: free_bytes < size_bytes * POOL_FREE_CRITICAL ? "bad" : "warn",
          title: `Pool ${name} is ${percent(size_bytes - free_bytes, size_bytes)} % full`,
          detail: `${bytes(free_bytes)} are free. Guests that need more space will wait`,
          href,
        });
      }
    }
  }
  return [...matters.values()];
}

/** VMs that ought to run and do not. `state` is the word that they have in common. */
export function ofVms(state: VmState, { items, next_page }: Page<Vm>): Matter[] {
  const wanted = items.filter(
    (vm) => vm.wanted_running && !vm.deleting && vm.reason?.code !== "cluster_shutdown",
  );
  const matters: Matter[] = wanted.slice(0, NAMED_MAX).map((vm) => ({
    tone: state === "pending" ? "warn" : "bad",
    title: `${vm.name} is ${state}`,
    detail: reasonOf(vm),
    href: at`/vms/${vm.name}`,
  }));
  const others = wanted.length - matters.length;
  if (others > 0) {
    const number = next_page === null ? counted(others, "more VM") : `At least ${others} more VMs`;
    matters.push({
      tone: "bad",
      title: `${number} ${others === 1 && next_page === null ? "is" : "are"} ${state}`,
      detail: null,
      href: withQuery("/vms", { state }),
    });
  }
  return matters;
}

export function worstFirst(matters: Matter[]): Matter[] {
  return matters.toSorted((one, other) => Number(one.tone !== "bad") - Number(other.tone !== "bad"));
}

function reasonOf(vm: Vm): string | null {
  if (vm.reason) return vm.reason.message;
  return vm.state === "unknown" && vm.placement.host ? `Host ${vm.placement.host} is lost` : null;
}

/** How urgent the renewal of a certificate is. */
export function certificateTone(untilS: number, nowMs: number): Matter["tone"] | "good" {
  const leftS = untilS - nowMs / 1000;
  if (leftS >= CERTIFICATE_SOON_S) return "good";
  return leftS < 7 * 86_400 ? "bad" : "warn";
}

function certificate(what: string, untilS: number | null, nowMs: number, href: string | null): Matter | null {
  if (untilS === null) return null;
  const tone = certificateTone(untilS, nowMs);
  if (tone === "good") return null;
  const leftMs = untilS * 1000 - nowMs;
  return {
    tone,
    title: leftMs > 0 ? `${what} expires in ${span(leftMs)}` : `${what} has expired`,
    detail: "For renewal, see docs/guides/certificates.md",
    href,
  };
}
