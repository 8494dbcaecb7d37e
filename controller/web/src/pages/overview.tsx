// The overview page: cluster health and the most urgent problems.

import "./overview.css";

import { useEffect, useRef } from "preact/hooks";

import { type Live, readAhead, touch, useLive } from "../api/live";
import { forbidden, labelsOfNewVm } from "../api/session";
import { cluster, clusterStatus, hosts, problems } from "../api/sources";
import type { Cluster, Host } from "../api/types";
import { count, counted, mib } from "../lib/format";
import { addresses } from "../lib/links";
import { type Matter, mattersOf } from "../lib/problems";
import { memberState } from "../lib/states";
import { ButtonLink } from "../parts/buttons/button-link";
import { HostTable } from "../parts/cluster/host-table";
import { Loaded } from "../parts/feedback/loaded";
import { Notice, Problem } from "../parts/feedback/notice";
import { Page } from "../parts/layout/page";
import { Panel } from "../parts/layout/panel";
import { SilenceButton } from "../parts/cluster/silence-button";
import { Status } from "../parts/feedback/status";
import { Ago } from "../parts/text/time";
import { Name, unbroken } from "../parts/text/unbroken";

/** Prefetches the overview's data without waiting for the session check. */
export function readOverviewAhead(): void {
  for (const source of [cluster, hosts, problems]) readAhead(source);
}

/** The slow `cluster` source, read again whenever the leader or the cluster's own problems change. */
function useCurrentCluster(): Live<Cluster> {
  const [slow, status, list] = [useLive(cluster), useLive(clusterStatus), useLive(problems).value];
  const own = list?.problems.filter(({ subject }) => /^(cluster$|controller\/)/.test(subject));
  const facts = own?.map(({ kind, subject }) => [kind, subject]);
  const signs = facts && status.value && JSON.stringify([status.value.term, status.error?.code, facts]);
  const seen = useRef(signs);
  useEffect(() => {
    if (seen.current && seen.current !== signs) touch("controller/");
    seen.current = signs;
  }, [signs]);
  const members = status.value?.members;
  return {
    value: slow.value && members ? { ...slow.value, members } : slow.value,
    error: status.error ?? slow.error,
    readMs: status.readMs || slow.readMs,
  };
}

export function OverviewPage() {
  const clusterNow = useCurrentCluster();
  const isStale = clusterNow.error !== null;
  const hostsNow = useLive(hosts);
  return (
    <Page
      title="Overview"
      actions={
        <ButtonLink icon="plus" href="/add/vm" why={forbidden("operator", labelsOfNewVm())}>
          New VM
        </ButtonLink>
      }
    >
      <Attention />
      {clusterNow.value?.no_state_backup && (
        <Notice tone="warn" actions={<a href="/backups">Show the stores</a>}>
          Cluster backup: {clusterNow.value.no_state_backup.message}.
        </Notice>
      )}
      {clusterNow.value && hostsNow.value && hostsNow.value.length > 0 && (
        <Figures cluster={clusterNow.value} hosts={hostsNow.value} isStale={isStale} />
      )}
      <Panel title="Hosts" flush actions={<a href="/add/host">Add a host</a>}>
        <Loaded live={hostsNow}>{(all) => <HostTable hosts={all} />}</Loaded>
      </Panel>
      {clusterNow.value && <StayingDown cluster={clusterNow.value} />}
      <Panel title="Controllers" flush>
        <Loaded live={clusterNow}>{(found) => <Controllers cluster={found} isStale={isStale} />}</Loaded>
      </Panel>
    </Page>
  );
}

function Attention() {
  const { value, error } = useLive(problems);
  const matters = value ? mattersOf(value) : [];
  return (
    <>
      {error && <Problem error={error} />}
      {value?.incomplete && <Notice tone="warn">Problems may be missing: {value.incomplete}.</Notice>}
      {matters.length > 0 && (
        <Panel title="Needs attention" flush>
          <ul class="matters">
            {matters.map((matter) => (
              <MatterLine key={`${matter.title} ${matter.detail}`} matter={matter} />
            ))}
          </ul>
        </Panel>
      )}
      {matters.length === 0 && value?.incomplete === null && !error && (
        <Notice tone="good">Nothing needs your attention.</Notice>
      )}
    </>
  );
}

function MatterLine({ matter }: { matter: Matter }) {
  const { tone, title, detail, remedy, mark, sinceMs, href, silenceable } = matter;
  return (
    <li>
      <Status tone={tone}>{null}</Status>
      <div class="wrap">
        <strong>
          <a href={href}>{unbroken(title)}</a>
        </strong>{" "}
        <span class="small muted">
          <Ago ms={sinceMs} />
          {mark && `, ${mark}`}
        </span>{" "}
        {silenceable && <SilenceButton kind={silenceable.kind} subject={silenceable.subject} />}
      </div>
      {detail && <p>{unbroken(detail)}</p>}
      {remedy && <p>Remedy: {unbroken(remedy)}</p>}
    </li>
  );
}

const VERDICTS = { yes: "Yes", partly: "Partly", no: "No", unknown: "Unknown" };
const UNCONFIRMED = { verdict: "unknown", message: "no leader has confirmed the cluster's state" } as const;

interface ClusterProps {
  cluster: Cluster;
  /** Whether the last read has failed, as it does without a quorum. */
  isStale: boolean;
}

function Figures({ cluster: found, hosts, isStale }: ClusterProps & { hosts: Host[] }) {
  const { verdict, message } = isStale ? UNCONFIRMED : found.failure_tolerance;
  const up = hosts.filter(({ state }) => state === "up");
  const sum = (of: (host: Host) => number) => up.reduce((total, host) => total + of(host), 0);
  // Cordoned hosts contribute no free memory.
  const freeMib = sum((host) => (host.cordon ? 0 : host.memory_mib - host.used_memory_mib));
  const lost = Math.max(1, found.policy.failures_to_tolerate);
  return (
    <dl class="figures">
      <div>
        <dt>VMs on hosts</dt>
        <dd>{count(hosts.reduce((total, host) => total + host.vms, 0))}</dd>
        <dd>
          <a href="/vms">All VMs</a>
        </dd>
      </div>
      <div>
        <dt>Hosts up</dt>
        <dd>
          {up.length} of {hosts.length}
        </dd>
        <dd>{count(sum(({ cpus }) => cpus))} CPUs</dd>
      </div>
      <div>
        <dt>Free memory</dt>
        <dd>{mib(freeMib)}</dd>
        <dd>of {mib(sum(({ memory_mib }) => memory_mib))}</dd>
      </div>
      <div>
        <dt>Tolerates {counted(lost, "host failure")}</dt>
        <dd class={verdict === "no" ? "text-warn" : ""}>{VERDICTS[verdict]}</dd>
        <dd class="wrap">{unbroken(message)}</dd>
      </div>
    </dl>
  );
}

function StayingDown({ cluster: { staying_down } }: { cluster: Cluster }) {
  if (staying_down.length === 0) return null;
  return (
    <Panel title="VMs that would stay down after the loss of their host" flush>
      <table>
        <thead>
          <tr>
            <th class="number">VMs</th>
            <th>Reason</th>
            <th class="wide">Names</th>
          </tr>
        </thead>
        <tbody>
          {staying_down.map(({ obstacle, vms, names }) => (
            <tr key={obstacle.kind}>
              <td class="number">{count(vms)}</td>
              <td class="wrap">{unbroken(obstacle.message)}</td>
              <td class="wide wrap">
                {names.join(", ")}
                {vms > names.length && ` and ${count(vms - names.length)} more`}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Panel>
  );
}

function Controllers({ cluster: { members }, isStale }: ClusterProps) {
  return (
    <table>
      <thead>
        <tr>
          <th>Name</th>
          <th>Role</th>
          <th>Address</th>
          <th class="number wide">Log index</th>
        </tr>
      </thead>
      <tbody>
        {members.map(({ name, role, addr, second_ip, lost_link, matched }) => {
          const { tone, word } = isStale ? ({ tone: "off", word: "unknown" } as const) : memberState(role);
          return (
            <tr key={name}>
              <th>
                <Name>{name}</Name>
              </th>
              <td>
                <Status tone={tone}>{word}</Status>
              </td>
              <td class="mono wrap">{addresses(addr, second_ip, lost_link)}</td>
              <td class="number wide">{count(matched)}</td>
            </tr>
          );
        })}
      </tbody>
    </table>
  );
}
