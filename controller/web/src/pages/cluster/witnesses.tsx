import { useLive } from "../../api/live";
import { clusterStatus } from "../../api/sources";
import type { Availability } from "../../api/types";
import { counted } from "../../lib/format";
import { Loaded } from "../../parts/loaded";
import { Panel } from "../../parts/panel";
import { Status } from "../../parts/status";

export function WitnessesPanel() {
  const live = useLive(clusterStatus);
  return (
    <Panel title="Witnesses" flush>
      <Loaded live={live}>
        {({ availability }) =>
          availability ? (
            <Witnesses availability={availability} />
          ) : (
            <p class="nothing">The leading controller is too old for witnesses.</p>
          )
        }
      </Loaded>
    </Panel>
  );
}

function Witnesses({ availability }: { availability: Availability }) {
  const { witnesses, hosts_up, hosts_with_witnesses, witness_obstacle } = availability;
  const summary =
    witnesses.length > 0
      ? `Witnesses protect the guests of ${hosts_with_witnesses} of ${counted(hosts_up, "host")}`
      : "The cluster has no witnesses";
  return (
    <>
      {witnesses.length > 0 && (
        <table>
          <tbody>
            {witnesses.map(({ name, is_controller, addrs, answers, hosts_unreached }) => (
              <tr key={`${is_controller} ${name}`}>
                <th class="wrap">{`${is_controller ? "Controller" : "Host"} ${name}`}</th>
                <td>
                  <Answer answers={answers} hostsUnreached={hosts_unreached} />
                </td>
                <td class="mono wrap wide">{addrs.join(", ")}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      <p class="nothing">{witness_obstacle === null ? `${summary}.` : `${summary}: ${witness_obstacle}.`}</p>
    </>
  );
}

function Answer({ answers, hostsUnreached }: { answers: boolean | null; hostsUnreached: number }) {
  if (answers === null) return <Status tone="off">not probed yet</Status>;
  if (!answers) return <Status tone="bad">does not answer</Status>;
  if (hostsUnreached === 0) return <Status tone="good">answers</Status>;
  return <Status tone="warn">{`${counted(hostsUnreached, "host")} cannot reach it`}</Status>;
}
