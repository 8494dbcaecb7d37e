// A host: its load, its storage and networks, the VMs on it, and what is wrong with it.

import { useLive } from "../../api/live";
import { hostLoad } from "../../api/load";
import { host as hostSource, vmsOnHost } from "../../api/sources";
import type { Host } from "../../api/types";
import { availabilityOf } from "../../lib/availability";
import { counted, mib } from "../../lib/format";
import { addresses } from "../../lib/links";
import { at, withQuery } from "../../lib/path";
import { updatesText } from "../../lib/updates";
import { LoadCharts } from "../../parts/load/load-charts";
import { Loaded } from "../../parts/feedback/loaded";
import { Meter, SpaceMeter } from "../../parts/feedback/meter";
import { Page } from "../../parts/layout/page";
import { Facts, Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { Actions } from "./actions";
import { BandwidthButton } from "./bandwidth";
import { BmcPanel } from "./bmc";
import { addedBridges, BridgesButton } from "./bridges";
import { ChecksPanel } from "./checks";
import { LabelsButton } from "./labels";
import { Standing } from "./standing";

export function HostPage({ name }: { name: string }) {
  const live = useLive(hostSource(name));
  const host = live.value;
  const status = host?.status;
  return (
    <Page
      title={name}
      parent={["/hosts", "Hosts"]}
      state={status && <Status tone={status.tone}>{status.summary}</Status>}
      actions={host && <Actions host={host} />}
    >
      <Loaded live={live}>
        {(found) => (
          <>
            <Standing host={found} />
            <div class="columns">
              <LoadPanel host={found} />
              <PoolsPanel host={found} />
            </div>
            <LoadCharts source={hostLoad(name)} />
            <ChecksPanel host={found.name} />
            <VmsPanel host={found.name} />
            <div class="columns">
              <NetworksPanel host={found} />
              <SoftwarePanel host={found} />
            </div>
            <BmcPanel host={found} />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function LoadPanel({ host }: { host: Host }) {
  return (
    <Panel title="Load" actions={<LabelsButton host={host} />}>
      <Facts
        facts={[
          [
            "Memory",
            <Meter
              label="Memory used by VMs"
              value={host.used_memory_mib}
              max={host.memory_mib}
              text={`${mib(host.used_memory_mib)} of ${mib(host.memory_mib)}`}
            />,
          ],
          ["vCPUs", `${host.used_vcpus} on ${counted(host.cpus, "CPU")}`],
          ["VMs", host.vms],
          ["Ceph", host.ceph && <a href="/storage/ceph">{cephSummary(host.ceph)}</a>],
          ["Labels", host.labels.join(", ")],
          ["Up since", host.state === "up" && <Ago ms={host.changed_ms} />],
          ["Down since", host.state === "down" && <Ago ms={host.changed_ms} />],
          ["Joined", <Ago ms={host.registered_ms} />],
        ]}
      />
    </Panel>
  );
}

function cephSummary({ osds, monitors, memory_mib }: NonNullable<Host["ceph"]>): string {
  const reserved = memory_mib > 0 ? `, ${mib(memory_mib)} of memory reserved` : "";
  return `${counted(osds, "disk")}, ${counted(monitors, "monitor")}${reserved}`;
}

function PoolsPanel({ host }: { host: Host }) {
  return (
    <Panel title="Pools" flush>
      {host.pool_status.length === 0 && <p class="nothing">No pools.</p>}
      <table>
        <tbody>
          {host.pool_status.map(({ name, size_bytes, free_bytes, clones_instantly, problem }) => (
            <tr key={name}>
              <th class="wrap">
                {name}
                {clones_instantly && <div class="small muted">clones instantly</div>}
              </th>
              <td class="wrap">
                {problem === null ? (
                  <SpaceMeter pool={name} size={size_bytes} free={free_bytes} />
                ) : (
                  <span class="text-warn">{problem}</span>
                )}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Panel>
  );
}

function VmsPanel({ host }: { host: string }) {
  const live = useLive(vmsOnHost(host));
  return (
    <Panel title="VMs" flush actions={<a href={withQuery("/vms", { host })}>Show in the VM list</a>}>
      <Loaded live={live}>
        {({ items, next_page }) => (
          <>
            {items.length === 0 && <p class="nothing">No VMs on this host.</p>}
            <table>
              <tbody>
                {items.map((vm) => {
                  const { tone, summary } = vm.status;
                  return (
                    <tr key={vm.name}>
                      <th class="wrap">
                        <a href={at`/vms/${vm.name}`}>{vm.name}</a>
                      </th>
                      <td>
                        <Status tone={tone}>{summary}</Status>
                      </td>
                      <td class="wide">
                        {counted(vm.spec.vcpus, "vCPU")}, {mib(vm.spec.memory_mib)}
                      </td>
                      <td class="wide muted">{availabilityOf(vm)}</td>
                    </tr>
                  );
                })}
              </tbody>
            </table>
            {next_page !== null && <p class="nothing">The VM list shows the remaining VMs.</p>}
          </>
        )}
      </Loaded>
    </Panel>
  );
}

function NetworksPanel({ host }: { host: Host }) {
  const limit = host.migration_bandwidth_mib_s;
  const actions = (
    <>
      <BridgesButton host={host} />
      <BandwidthButton host={host} />
    </>
  );
  return (
    <Panel title="Networks" actions={actions}>
      <Facts
        facts={[
          ["Bridges", host.networks.join(", ") || "none"],
          ["Added bridges", addedBridges(host).join(", ")],
          ["Firewall policies", host.firewall === "ok" ? "supported" : host.firewall],
          ["Tunnels", host.vxlan ?? "none"],
          ["Migration address", host.migration_ip],
          ["Migration bandwidth", limit ? `${limit} MiB/s in each direction` : "no limit"],
          ["Agent", addresses(host.agent_addr, host.second_ip, host.lost_link)],
          [
            "Witnesses",
            host.witness_problem ? `not protected: ${host.witness_problem}` : host.witnesses.join(", "),
          ],
        ]}
      />
    </Panel>
  );
}

function SoftwarePanel({ host }: { host: Host }) {
  const { certificate_until_s, tsc_khz, updates } = host;
  const scaling = host.tsc_scaling ? "with" : "without";
  return (
    <Panel title="Software">
      <Facts
        facts={[
          ["Agent", host.version],
          ["VMM", host.vmm?.version ?? "unknown"],
          ["Kernel", updates?.kernel],
          ["Pending updates", updatesText(updates)],
          ["Update check", updates?.problem],
          ["Ceph", updates?.ceph_restart_needed && "its daemons need a restart"],
          ["Device model", host.device_model],
          ["TSC rate", tsc_khz !== null && `${tsc_khz} kHz, ${scaling} scaling`],
          ["Firmware", host.firmware.join(", ").toUpperCase() || "none; install ovmf and seabios"],
          ["Certificate expires", certificate_until_s !== null && <Ago ms={certificate_until_s * 1000} />],
        ]}
      />
    </Panel>
  );
}
