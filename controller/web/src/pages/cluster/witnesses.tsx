import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { clusterStatus } from "../../api/sources";
import type { Availability } from "../../api/types";
import { counted } from "../../lib/format";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Loaded } from "../../parts/feedback/loaded";
import { Facts, Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Name } from "../../parts/text/unbroken";
import { WitnessDialog } from "./witness-dialog";

export function WitnessesPanel() {
  const live = useLive(clusterStatus);
  const choice = live.value?.availability?.witness_choice;
  const edit = choice && (
    <DialogButton
      little
      why={forbidden("admin")}
      dialog={(close) => <WitnessDialog choice={choice} onClose={close} />}
    >
      Choose the witnesses
    </DialogButton>
  );
  return (
    <Panel title="Witnesses" actions={edit} flush>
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
                <th class="wrap">
                  {is_controller ? "Controller" : "Host"} <Name>{name}</Name>
                </th>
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
      <Losses availability={availability} />
    </>
  );
}

function Losses({ availability }: { availability: Availability }) {
  const { witnesses, witness_choice: choice, blocks_failover, pauses_guests } = availability;
  if (choice === null) return null;
  const after = (losses: readonly string[]) =>
    losses.length > 0 ? [`after the loss of ${losses.join(" or ")}`] : [];
  return (
    <div class="inside">
      <Facts
        facts={[
          ["Mode", choice.hosts.length > 0 ? `${choice.mode} (${choice.hosts.join(", ")})` : choice.mode],
          ["No failover", after(blocks_failover)[0]],
          ["Guests pause", [...after(pauses_guests), pauseRule(witnesses)].join(", and ")],
        ]}
      />
    </div>
  );
}

/** The combinations of losses that pause highly available guests on other hosts. */
function pauseRule(witnesses: Availability["witnesses"]): string {
  if (witnesses.length === 0) return "while the controllers have no majority";
  if (!witnesses.every(({ is_controller }) => is_controller)) {
    return "while neither the controllers nor the witnesses have a majority";
  }
  const names = witnesses.map(({ name }) => name).join(", ");
  return witnesses.length === 1
    ? `while the machine of controller ${names} is lost`
    : `while the machines of any ${Math.floor(witnesses.length / 2) + 1} of the controllers ${names} are lost`;
}

function Answer({ answers, hostsUnreached }: { answers: boolean | null; hostsUnreached: number }) {
  if (answers === null) return <Status tone="off">not probed yet</Status>;
  if (!answers) return <Status tone="bad">does not answer</Status>;
  if (hostsUnreached === 0) return <Status tone="good">answers</Status>;
  return <Status tone="warn">{`${counted(hostsUnreached, "host")} cannot reach it`}</Status>;
}
