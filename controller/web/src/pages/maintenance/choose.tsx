// The list for choosing one host to maintain by hand.

import { useLive } from "../../api/live";
import { hosts } from "../../api/sources";
import { counted } from "../../lib/format";
import { at } from "../../lib/path";
import { ButtonLink } from "../../parts/buttons/button-link";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Name } from "../../parts/text/unbroken";

export function ChooseHostPanel() {
  const live = useLive(hosts);
  return (
    <Panel title="Maintain one host" flush>
      <p class="inside">
        Before you restart or repair a host, its VMs are live-migrated to other hosts. Afterwards they migrate
        back.
      </p>
      <Loaded live={live}>
        {(all) =>
          all.length === 0 ? (
            <p class="nothing">The cluster has no hosts.</p>
          ) : (
            <table>
              <tbody>
                {all.map((host) => {
                  const { tone, summary } = host.status;
                  const isBegun = host.drain !== null;
                  return (
                    <tr key={host.name}>
                      <th class="wrap">
                        <Name>{host.name}</Name>
                      </th>
                      <td>
                        <Status tone={tone}>{summary}</Status>
                      </td>
                      <td class="wide">{counted(host.vms, "VM")}</td>
                      <td class="number">
                        <ButtonLink
                          little
                          look={isBegun ? "main" : undefined}
                          href={at`/maintenance/${host.name}`}
                          why={host.state === "up" ? null : `The host is ${host.state}`}
                        >
                          {isBegun ? "Continue" : "See the plan"}
                          <span class="for-readers"> for {host.name}</span>
                        </ButtonLink>
                      </td>
                    </tr>
                  );
                })}
              </tbody>
            </table>
          )
        }
      </Loaded>
    </Panel>
  );
}
