import { useState } from "preact/hooks";

import { actOnHost, type HostAction, type HostData, hostRemoval, hostRequest } from "../../api/host-actions";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { ButtonLink } from "../../parts/buttons/button-link";
import { Confirm } from "../../parts/dialogs/confirm";
import { Check, Choice } from "../../parts/forms/field";
import { say } from "../../parts/feedback/toasts";

const DATA_CHOICES = [
  ["", "refuse if there is any"],
  ["abandon_data", "give it up"],
  ["keep_record", "keep it for a reinstallation"],
] as const;

const DATA_HINTS: Record<HostData, string> = {
  "": "The refusal lists the volumes and snapshots. Only a scan of the pools finds data without a volume",
  abandon_data: "The cluster forgets these volumes and snapshots. VMs lose these disks",
  keep_record: "The host must be down. It stays listed, and a machine can join under its name",
};

export function Actions({ host }: { host: Host }) {
  const { name, state, unreachable, fenced_ms, cordon, drain, quarantined_ms, vms, status } = host;
  const [question, setQuestion] = useState<"fence" | "off" | "remove" | null>(null);
  const direct = useAction();
  const operator = forbidden("operator");
  const admin = forbidden("admin");
  const act = (action: HostAction, done: string) => () => direct.run(() => actOnHost(name, action), done);
  return (
    <>
      {unreachable?.code === "heard_by_witnesses" && fenced_ms === null && (
        <Button look="main danger" why={admin} onClick={() => setQuestion("fence")}>
          Fence
        </Button>
      )}
      {(state === "down" || unreachable?.code === "witnesses_missing") &&
        !status.conditions.includes("confirmed_off") && (
          <Button
            look={status.tone === "bad" ? "main danger" : "danger"}
            why={admin}
            onClick={() => setQuestion("off")}
          >
            Confirm power-off
          </Button>
        )}
      {quarantined_ms !== null && (
        <Button why={operator} busy={direct.busy} onClick={act("release", `${name} accepts VMs again`)}>
          Release
        </Button>
      )}
      {drain === null && cordon === null && (
        <Button why={operator} busy={direct.busy} onClick={act("cordon", `${name} accepts no new VMs`)}>
          Cordon
        </Button>
      )}
      {drain === null && cordon !== null && (
        <Button why={operator} busy={direct.busy} onClick={act("uncordon", `${name} accepts VMs again`)}>
          Uncordon
        </Button>
      )}
      <ButtonLink icon="tool" href={at`/maintenance/${name}`}>
        Maintenance
      </ButtonLink>
      <Button
        look="danger"
        why={admin ?? (vms > 0 ? "The host still has VMs: drain it first" : null)}
        onClick={() => setQuestion("remove")}
      >
        Remove
      </Button>
      {question === "fence" && <ConfirmFence name={name} onClose={() => setQuestion(null)} />}
      {question === "off" && <ConfirmOff name={name} onClose={() => setQuestion(null)} />}
      {question === "remove" && <ConfirmRemoval host={host} onClose={() => setQuestion(null)} />}
    </>
  );
}

/** Confirms a host's removal. If the host has data, the user can abandon or keep it. */
function ConfirmRemoval({ host: { name, ceph }, onClose }: { host: Host; onClose: () => void }) {
  const [data, setData] = useState<HostData>("");
  const [ignoreCeph, setIgnoreCeph] = useState(false);
  const leavesCeph = ceph !== null && data !== "keep_record";
  const request = hostRemoval(name, data, leavesCeph && ignoreCeph);
  return (
    <Confirm
      title={`Remove ${name} from the cluster?`}
      submit={`Remove ${name}`}
      loses="The host's certificate will be rejected. To use the host again, it must rejoin the cluster."
      request={request}
      onSubmit={async () => {
        await request.send();
        touch(`host/${name}`);
        say(data === "keep_record" ? `A reinstalled machine can join as ${name}` : `${name} removed`);
        navigate("/hosts");
      }}
      onClose={onClose}
    >
      <Choice
        label="Data in its local pools"
        hint={DATA_HINTS[data]}
        value={data}
        onValue={setData}
        options={DATA_CHOICES}
      />
      {leavesCeph && (
        <>
          <p>The Ceph daemons that Drover has set up on this host are removed too.</p>
          <Check checked={ignoreCeph} onValue={setIgnoreCeph}>
            Remove the host even if Ceph needs it or does not answer
          </Check>
        </>
      )}
    </Confirm>
  );
}

function ConfirmFence({ name, onClose }: { name: string; onClose: () => void }) {
  return (
    <Confirm
      title={`Fence ${name}?`}
      submit={`Fence ${name}`}
      loses="Guests with a lease will pause and restart on other hosts, and lose the contents of their memory. Guests without a lease keep running."
      request={hostRequest(name, "fence")}
      onSubmit={async () => {
        await actOnHost(name, "fence");
        say(`${name} is being fenced`);
      }}
      onClose={onClose}
    />
  );
}

/** Confirms that a host is powered off. A mistake can make a VM run twice, so one click is not enough. */
function ConfirmOff({ name, onClose }: { name: string; onClose: () => void }) {
  const [isSeen, setSeen] = useState(false);
  return (
    <Confirm
      title={`Is ${name} powered off?`}
      submit={`${name} is off`}
      loses="The host's VMs will start on other hosts. If the machine is still running and only unreachable, they will run twice and corrupt their disks."
      why={isSeen ? null : "Verify first that the host is powered off"}
      request={hostRequest(name, "confirm-off")}
      onSubmit={async () => {
        await actOnHost(name, "confirm-off");
        say(`The VMs of ${name} start elsewhere`);
      }}
      onClose={onClose}
    >
      <Check checked={isSeen} onValue={setSeen}>
        I have verified that the machine is powered off
      </Check>
    </Confirm>
  );
}
