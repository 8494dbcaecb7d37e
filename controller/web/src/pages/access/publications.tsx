import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { images, networks, publications, stoppedVmsMatching, users } from "../../api/sources";
import type { Publication } from "../../api/types";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { LiveTable } from "../../parts/tables/live-table";
import { NameChoice } from "../../parts/forms/name-choice";
import { sayWarnings } from "../../parts/feedback/toasts";
import { Panel } from "../../parts/layout/panel";

type Kind = Publication["kind"];

const KINDS = [
  ["template", "template"],
  ["image", "image"],
  ["network", "network"],
] as const;

const HINTS: Record<Kind, string> = {
  template: "The teams can clone the VM, and so read its disks. They do not get its user data and SSH keys",
  image: "The teams can copy the image to volumes, boot it or insert it as a CD, and so read it",
  network: "The teams can connect their VMs to the network",
};

export function PublicationsPanel() {
  const live = useLive(publications);
  const publish = (
    <DialogButton
      little
      icon="plus"
      why={forbidden("admin")}
      dialog={(close) => <PublishDialog onClose={close} />}
    >
      Publish
    </DialogButton>
  );
  return (
    <Panel title="Published to teams" flush actions={publish}>
      <LiveTable
        live={live}
        empty="No template, image or network is published."
        columns={["Object", "Teams"]}
        row={(one) => <Line key={`${one.kind}/${one.name}`} publication={one} />}
      />
    </Panel>
  );
}

function Line({ publication }: { publication: Publication }) {
  const { kind, name, teams, all_teams, problem } = publication;
  return (
    <tr>
      <th class="wrap">
        {kind} {name}
        {problem && <div class="small text-warn">{problem}</div>}
      </th>
      <td class="wrap">{all_teams ? "all teams" : teams.join(", ")}</td>
      <td class="number">
        <DialogButton
          little
          look="quiet"
          label={`Withdraw ${kind} ${name}`}
          why={forbidden("admin")}
          dialog={(close) => <WithdrawDialog publication={publication} onClose={close} />}
        >
          Withdraw
        </DialogButton>
      </td>
    </tr>
  );
}

function PublishDialog({ onClose }: { onClose: () => void }) {
  const [kind, setKind] = useState<Kind>("template");
  const [name, setName] = useState("");
  const [isForAll, setForAll] = useState(false);
  const [team, setTeam] = useState("");
  const roles = (useLive(users).value ?? []).flatMap((user) => user.roles);
  const known = [...new Set(roles.flatMap(({ vms }) => vms ?? []))].sort();
  const request = prepare("POST", "/publications", {
    body: { kind, name, ...(isForAll ? { all_teams: true } : { teams: [team] }) },
  });
  const submit = async () => {
    sayWarnings(await request.send());
    touch("cluster/");
  };
  const onKind = (chosen: Kind) => {
    setKind(chosen);
    setName("");
  };
  return (
    <FormDialog
      title="Publish to teams"
      submit="Publish"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice label="Kind" hint={HINTS[kind]} value={kind} onValue={onKind} options={KINDS} />
      <ObjectField kind={kind} value={name} onValue={setName} />
      <Check checked={isForAll} onValue={setForAll}>
        To all present and future teams
      </Check>
      {!isForAll && (
        <TextField
          label="Team"
          hint="A label such as team=web"
          value={team}
          onValue={setTeam}
          options={known}
          required
        />
      )}
    </FormDialog>
  );
}

function ObjectField({ kind, ...field }: { kind: Kind; value: string; onValue: (name: string) => void }) {
  const vms = useLive(kind === "template" ? stoppedVmsMatching(field.value) : null).value?.items ?? [];
  const files = useLive(kind === "image" ? images : null).value ?? [];
  const nets = useLive(kind === "network" ? networks : null).value ?? [];
  // There may be thousands of VMs, so they are searched.
  if (kind === "template")
    return <TextField label="VM" {...field} options={vms.map(({ name }) => name)} required />;
  if (kind === "network")
    return <NameChoice label="Network" {...field} names={nets.map(({ name }) => name)} />;
  const usable = files.filter(({ problem }) => problem === null);
  return <NameChoice label="Image" {...field} names={usable.map(({ name }) => name)} />;
}

function WithdrawDialog({ publication, onClose }: { publication: Publication; onClose: () => void }) {
  const { kind, name, teams } = publication;
  const [team, setTeam] = useState("");
  const query = team === "" ? {} : { team };
  const request = prepare("DELETE", "/publications/{kind}/{object}", { path: { kind, object: name }, query });
  const submit = async () => {
    await request.send();
    touch("cluster/");
  };
  const options = teams.map((label) => [label, label] as const);
  return (
    <FormDialog
      title={`Withdraw ${kind} ${name}`}
      submit="Withdraw"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice
        label="From"
        hint="Existing clones, volumes and NICs stay"
        value={team}
        onValue={setTeam}
        options={[["", "all teams"], ...options]}
      />
    </FormDialog>
  );
}
