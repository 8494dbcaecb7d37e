// The health, space, monitors and disks of each Ceph that the cluster uses.

import { useLive } from "../../api/live";
import { ceph } from "../../api/sources";
import type { CephCluster, CephDaemon, CephProblem } from "../../api/types";
import { daemonState, HEALTH_TONES } from "../../lib/ceph";
import { bytes } from "../../lib/format";
import { at } from "../../lib/path";
import { Loaded } from "../../parts/feedback/loaded";
import { Meter } from "../../parts/feedback/meter";
import { Because, Notice } from "../../parts/feedback/notice";
import { Facts, Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { Name, unbroken } from "../../parts/text/unbroken";
import { DiskActions } from "./ceph-removal";

export function CephSection() {
  const live = useLive(ceph(5000));
  return (
    <Loaded live={live}>
      {({ clusters, permit }) => (
        <>
          {clusters.length === 0 && (
            <Notice tone="info">
              The cluster uses no Ceph. To set it up, run <code>ctl ceph join DISK</code> on three hosts.
            </Notice>
          )}
          {permit && (
            <Notice tone="info" actions={<a href={at`/maintenance/${permit.host}`}>Maintenance</a>}>
              <Name>{permit.host}</Name> took the maintenance permit <Ago ms={permit.since_ms} />.
            </Notice>
          )}
          {clusters.map((cluster) => (
            <ClusterPanel key={cluster.fsid ?? cluster.pools.join()} cluster={cluster} />
          ))}
        </>
      )}
    </Loaded>
  );
}

function ClusterPanel({ cluster }: { cluster: CephCluster }) {
  const { managed, health, observed_ms } = cluster;
  const pools = cluster.pools.join(", ");
  const daemons = [...cluster.disks, ...cluster.monitors];
  return (
    <Panel title={managed ? "Ceph" : `Ceph of ${pools}`} flush>
      <div class="inside stack">
        <Facts
          facts={[
            ["Health", <Status tone={HEALTH_TONES[health]}>{health}</Status>],
            ["Raw space", <Space name="Ceph" usage={cluster} />],
            ["Pools", pools || "none"],
            ["Set up by", managed ? "Drover" : "other tools; only daemons on the hosts are listed"],
            ["Network", cluster.network],
            ["ID", cluster.fsid],
            ["Last answer", observed_ms !== null && <Ago ms={observed_ms} />],
          ]}
        />
        {cluster.problems.map((problem, index) => (
          <ProblemNotice key={index} problem={problem} />
        ))}
      </div>
      {daemons.length > 0 && (
        <table>
          <thead>
            <tr>
              <th>Disk or monitor</th>
              <th>State</th>
              <th class="wide">Space</th>
              <th class="wide">Version</th>
            </tr>
          </thead>
          <tbody>
            {daemons.map((each) => (
              <Line key={each.id} daemon={each} isRemovable={managed && cluster.disks.includes(each)} />
            ))}
          </tbody>
        </table>
      )}
    </Panel>
  );
}

function ProblemNotice({ problem }: { problem: CephProblem }) {
  return (
    <Notice tone={problem.severity === "error" ? "bad" : "warn"}>
      <Because reason={problem} />
      {problem.remedy && <div class="wrap">Remedy: {unbroken(problem.remedy)}</div>}
    </Notice>
  );
}

function Space({ name, usage }: { name: string; usage: CephCluster | CephDaemon }) {
  const { size_bytes: size, used_bytes: used } = usage;
  if (size === null) return <span class="muted">unknown</span>;
  if (used === null) return <span class="muted">{bytes(size)}</span>;
  const text = `${bytes(used)} of ${bytes(size)}`;
  return <Meter label={`Used space in ${name}`} value={used} max={size} text={text} fills />;
}

function Line({ daemon, isRemovable }: { daemon: CephDaemon; isRemovable: boolean }) {
  const { name, host, device, serial, phase, noout, problem } = daemon;
  const { tone, word } = daemonState(daemon);
  const details = [host, device, serial && `serial ${serial}`];
  const marks = [phase !== "ready" && phase, noout && "noout"];
  return (
    <tr>
      <th class="wrap">
        <Name>{name}</Name>
        <div class="small muted">{unbroken(details.filter(Boolean).join(", "))}</div>
      </th>
      <td class="wrap">
        <div class="row">
          <Status tone={tone}>{word}</Status>
          {marks.filter(Boolean).join(", ")}
          {isRemovable && <DiskActions disk={daemon} />}
        </div>
        {problem && <div class="small text-warn">{unbroken(problem.message)}</div>}
      </td>
      <td class="wide">{daemon.size_bytes !== null && <Space name={name} usage={daemon} />}</td>
      <td class="wide">{daemon.version}</td>
    </tr>
  );
}
