import type { Host } from "../../api/types";
import { counted, mib } from "../../lib/format";
import { at } from "../../lib/path";
import { updatesText } from "../../lib/updates";
import { HostLoad } from "../load/load-columns";
import { Meter } from "../feedback/meter";
import { Status } from "../feedback/status";
import { Name } from "../text/unbroken";

export function HostTable({ hosts }: { hosts: Host[] }) {
  if (hosts.length === 0) {
    return (
      <p class="nothing">
        The cluster has no hosts yet. <a href="/add/host">Add the first one</a>
      </p>
    );
  }
  return (
    <table>
      <thead>
        <tr>
          <th>Name</th>
          <th>State</th>
          <th class="number">VMs</th>
          <th class="wide">vCPUs / CPUs</th>
          <HostLoad.Heads />
          <th>Memory</th>
          <th class="wide">Labels</th>
          <th class="wide">Version</th>
          <th class="wide">Updates</th>
        </tr>
      </thead>
      <tbody>
        {hosts.map((host) => {
          const { tone, summary } = host.status;
          return (
            <tr key={host.name}>
              <th class="wrap">
                <a href={at`/hosts/${host.name}`}>
                  <Name>{host.name}</Name>
                </a>
              </th>
              <td>
                <Status tone={tone}>{summary}</Status>
              </td>
              <td class="number">{host.vms}</td>
              <td class="wide">
                {/* Several vCPUs share a CPU, so this ratio is not a percentage. */}
                <span title={`${counted(host.used_vcpus, "vCPU")} of VMs on ${counted(host.cpus, "CPU")}`}>
                  {host.used_vcpus} / {host.cpus}
                </span>
              </td>
              <HostLoad.Cells name={host.name} />
              <td>
                <Meter
                  label={`Memory used by VMs on ${host.name}`}
                  value={host.used_memory_mib}
                  max={host.memory_mib}
                  text={`${mib(host.used_memory_mib)} of ${mib(host.memory_mib)}`}
                />
              </td>
              <td class="wide wrap">{host.labels.join(", ")}</td>
              <td class="wide nowrap">{host.version}</td>
              <td class="wide">{updatesText(host.updates)}</td>
            </tr>
          );
        })}
      </tbody>
    </table>
  );
}
