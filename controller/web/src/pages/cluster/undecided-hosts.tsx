// Lost hosts that wait for the confirmation that they are off.

import { useState } from "preact/hooks";

import { ApiError, errorOf } from "../../api/errors";
import { actOnHost, hostRequest } from "../../api/host-actions";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { clusterStatus } from "../../api/sources";
import type { UndecidedHost } from "../../api/types";
import { counted } from "../../lib/format";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { Check } from "../../parts/forms/field";
import { Facts, Panel } from "../../parts/layout/panel";
import { say } from "../../parts/feedback/toasts";

export function UndecidedHostsPanel() {
  const hosts = useLive(clusterStatus).value?.availability?.undecided_hosts ?? [];
  const [isOpen, setOpen] = useState(false);
  const confirm = (
    <Button little look="danger" why={forbidden("admin")} onClick={() => setOpen(true)}>
      Confirm power-off
    </Button>
  );
  return (
    <>
      {hosts.length > 0 && (
        <Panel title="Hosts that wait for a confirmation" actions={confirm}>
          <Facts facts={hosts.map((host) => [host.name, describe(host)])} />
        </Panel>
      )}
      {isOpen && <ConfirmHostsOff hosts={hosts} onClose={() => setOpen(false)} />}
    </>
  );
}

function describe({ rebooted, vms }: UndecidedHost): string {
  return `${rebooted ? "has rebooted" : "is silent"}; ${counted(vms, "VM waits", "VMs wait")}`;
}

function ConfirmHostsOff({ hosts, onClose }: { hosts: readonly UndecidedHost[]; onClose: () => void }) {
  // The list does not follow the cluster, so that only hosts that the user has seen are confirmed.
  const [rows, setRows] = useState(hosts.map((host) => ({ ...host, isChosen: host.rebooted })));
  const [isSeen, setSeen] = useState(false);
  const chosen = rows.filter(({ isChosen }) => isChosen);
  const choose = (name: string, isChosen: boolean) =>
    setRows((all) => all.map((row) => (row.name === name ? { ...row, isChosen } : row)));
  const submit = async () => {
    const failures: string[] = [];
    let code = "";
    for (const { name } of chosen) {
      try {
        await actOnHost(name, "confirm-off");
        setRows((all) => all.filter((row) => row.name !== name));
      } catch (caught) {
        const error = errorOf(caught);
        failures.push(`${name}: ${error.message}`);
        code = error.code;
      }
    }
    touch("cluster/");
    const summary = `Confirmed ${chosen.length - failures.length} of ${counted(chosen.length, "host")}`;
    if (failures.length > 0) throw new ApiError([summary, ...failures].join(". "), code);
    say(summary);
  };
  return (
    <Confirm
      title="Which hosts are off or have rebooted?"
      submit={`Confirm ${counted(chosen.length, "host")}`}
      loses="Their VMs will start again. They will run twice and corrupt their disks if a host is only disconnected, or if a rebooted host is a copy whose original still runs."
      why={isSeen && chosen.length > 0 ? null : "Select the hosts, and verify their state first"}
      request={chosen.map(({ name }) => hostRequest(name, "confirm-off"))}
      onSubmit={submit}
      onClose={onClose}
    >
      {rows.map((row) => (
        <Check key={row.name} checked={row.isChosen} onValue={(isChosen) => choose(row.name, isChosen)}>
          {`${row.name} ${describe(row)}`}
        </Check>
      ))}
      <Check checked={isSeen} onValue={setSeen}>
        I have verified that each selected machine is powered off or has rebooted
      </Check>
    </Confirm>
  );
}
