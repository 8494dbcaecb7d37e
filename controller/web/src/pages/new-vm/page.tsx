// One form for a VM with its image, disk and network.

import { useState } from "preact/hooks";

import { useLive } from "../../api/live";
import { forbidden, ownTeams, seesCluster } from "../../api/session";
import { choices, hosts, networks } from "../../api/sources";
import type { Task } from "../../api/task";
import { RESTARTS } from "../../lib/availability";
import { BOOT_MODES } from "../../lib/boot";
import { EMPTY_SOURCE, type ImageSource } from "../../lib/images";
import { defaultNetwork, suggestedNetworks } from "../../lib/networks";
import { EMPTY_VM, labelsOf, NAME_LENGTH_MAX, type NewVmForm } from "../../lib/new-vm";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Check, Choice, NameField, TextArea, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { type Form, useForm } from "../../parts/forms/form";
import { LabelsField } from "../../parts/forms/labels-field";
import { Problem } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { Panel } from "../../parts/layout/panel";
import { SizeField } from "../../parts/forms/size-field";
import { TaskProgress, useTask } from "../../parts/feedback/task";
import { say } from "../../parts/feedback/toasts";
import { createVm } from "./create";
import { DiskPanel } from "./disk";
import { NetworkField, TeamNetworkField } from "./network";

const RESTARTS_OF_CLONE = [["auto", "that of the template"], RESTARTS[1], RESTARTS[2]] as const;

export function NewVmPage() {
  // Label-scoped operators cannot create images and networks.
  const isScoped = forbidden("operator") !== null;
  const teams = ownTeams();
  const form = useForm<NewVmForm>({ ...EMPTY_VM, team: teams[0] ?? "" });
  const image = useForm<ImageSource>({ ...EMPTY_SOURCE, from: "library" });
  const { field } = form;
  const existing = useLive(seesCluster() ? networks : null).value;
  const offered = useLive(seesCluster() ? null : choices).value?.networks.map((name) => ({ name }));
  const [chosenNetwork, setNetwork] = useState<string | null>(null);
  const values = { ...form.values, network: chosenNetwork ?? defaultNetwork(offered ?? existing) };
  const carriers = useLive(isScoped ? null : hosts).value;
  const suggested = existing && carriers ? suggestedNetworks(carriers, existing) : [];
  const creating = useAction({ quiet: true });
  const { run, step, cancel } = useTask();
  const create = async (task: Task) => {
    const source = values.boot === "image" ? image.values : null;
    const network = suggested.find(({ name }) => name === values.network) ?? null;
    await createVm(
      { form: values, source, network, onImported: () => image.update({ from: "library" }) },
      task,
    );
    if (task.signal.aborted) say(`Too late to cancel: ${values.name} was created`);
    else navigate(at`/vms/${values.name}`);
  };
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    void creating.run(() => run(create));
  };
  return (
    <Page title="New VM" parent={["/vms", "VMs"]}>
      <form class="stack" onSubmit={submit}>
        <fieldset class="stack" disabled={creating.busy}>
          <div class="columns">
            <Panel title="VM">
              <div class="stack">
                <NameField
                  label="Name"
                  {...field("name")}
                  {...(values.boot === "image" && { maxLength: NAME_LENGTH_MAX })}
                />
                {teams.length > 0 && (
                  <Choice
                    label="Team"
                    {...field("team")}
                    options={teams.map((team) => [team, team] as const)}
                  />
                )}
                <TextField label="vCPUs" type="number" min={1} max={128} {...field("vcpus")} required />
                <TextField
                  label="Hot-add limit"
                  type="number"
                  min={Number(values.vcpus)}
                  max={128}
                  hint="Optional. vCPUs can be added up to this number while the VM runs"
                  {...field("maxVcpus")}
                />
                <SizeField
                  key={values.template}
                  label="Memory"
                  unit="MiB"
                  minMib={16}
                  {...field("memoryMib")}
                />
                {seesCluster() ? (
                  <NetworkField
                    existing={existing}
                    suggested={suggested}
                    value={values.network}
                    onValue={setNetwork}
                  />
                ) : (
                  <TeamNetworkField value={values.network} onValue={setNetwork} />
                )}
                <TextArea
                  label="SSH keys"
                  hint="Public keys, one per line. Cloud images have no default password"
                  {...field("sshKeys")}
                />
              </div>
            </Panel>
            <DiskPanel form={form} image={image} isScoped={isScoped} />
          </div>
          <MoreSettings form={form} />
        </fieldset>
        {creating.error && <Problem error={creating.error} />}
        <TaskProgress step={step} />
        <div class="row">
          <Button
            type="submit"
            look="main"
            why={forbidden("operator", labelsOf(values))}
            busy={creating.busy}
          >
            Create
          </Button>
          {creating.busy ? (
            <Button onClick={cancel}>Cancel</Button>
          ) : (
            <Check checked={values.start} onValue={field("start").onValue}>
              Start the VM
            </Check>
          )}
        </div>
      </form>
    </Page>
  );
}

function MoreSettings({ form: { values, field } }: { form: Form<NewVmForm> }) {
  return (
    <Folded title="Restart policy, boot mode, user data and labels">
      <Choice
        label="Restart policy"
        {...field("restart")}
        options={values.boot === "template" ? RESTARTS_OF_CLONE : RESTARTS}
      />
      <Check checked={values.autostart} onValue={field("autostart").onValue}>
        Autostart: start again after its host lost power or rebooted
      </Check>
      {values.boot !== "template" && (
        <Check checked={values.guestAgent} onValue={field("guestAgent").onValue}>
          Port for qemu-guest-agent
        </Check>
      )}
      {["image", "volume"].includes(values.boot) && (
        <Choice label="Boot mode" {...field("mode")} options={BOOT_MODES} />
      )}
      <TextArea
        label="User data for cloud-init"
        hint="#cloud-config or a script. Operators of the VM can read it"
        {...field("userData")}
      />
      <LabelsField label="Labels" {...field("labels")} />
    </Folded>
  );
}
