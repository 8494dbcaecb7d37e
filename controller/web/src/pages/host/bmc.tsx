import { change } from "../../api/client";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check, TextArea, TextField } from "../../parts/forms/field";
import { useForm } from "../../parts/forms/form";
import { Notice } from "../../parts/feedback/notice";
import { Facts, Panel } from "../../parts/layout/panel";

export function BmcPanel({ host }: { host: Host }) {
  const { name, bmc, bmc_identity, bmc_check_problem } = host;
  const denied = forbidden("admin");
  const remove = async () => {
    await change("DELETE", "/hosts/{host}/bmc", { path: { host: name } });
    touch(`host/${name}`);
  };
  const actions = (
    <>
      <DialogButton little why={denied} dialog={(close) => <BmcDialog host={host} onClose={close} />}>
        Set the BMC
      </DialogButton>
      {bmc && (
        <DialogButton
          little
          why={denied}
          dialog={(close) => (
            <Confirm
              title={`Remove the BMC of ${name}?`}
              submit="Remove the BMC"
              loses="If the host is lost, the cluster can no longer power it off."
              onSubmit={remove}
              onClose={close}
            />
          )}
        >
          Remove the BMC
        </DialogButton>
      )}
    </>
  );
  return (
    <Panel title="BMC" actions={actions}>
      {bmc ? (
        <Facts
          facts={[
            ["Address", bmc],
            ["Identity", bmc_identity && `${bmc_identity.result} (${bmc_identity.message})`],
            ["Problem", bmc_check_problem?.message],
          ]}
        />
      ) : (
        <p class="muted">None. With a Redfish BMC, the cluster powers the host off when it is lost.</p>
      )}
    </Panel>
  );
}

function BmcDialog({ host, onClose }: { host: Host; onClose: () => void }) {
  const { values, field } = useForm({
    url: host.bmc ?? "",
    user: "",
    password: "",
    certificate: "",
    accept_identity: false,
  });
  const submit = async () => {
    const body = { ...values, url: values.url.trim(), certificate: values.certificate || null };
    await change("POST", "/hosts/{host}/bmc", { path: { host: host.name }, body });
    touch(`host/${host.name}`);
  };
  return (
    <FormDialog title={`BMC of ${host.name}`} submit="Check and save" onSubmit={submit} onClose={onClose}>
      <Notice tone="warn">
        The BMC must be that of {host.name}. Otherwise the cluster powers another machine off, and VMs can run
        twice.
      </Notice>
      <TextField
        label="URL"
        hint="https://ADDRESS, optionally with the path of one system"
        {...field("url")}
        required
      />
      <TextField label="User" {...field("user")} required />
      <TextField
        label="Password"
        type="password"
        autocomplete="new-password"
        {...field("password")}
        required
      />
      <TextArea
        label="Certificate"
        hint="Of the BMC or its CA, in PEM. Required for https"
        {...field("certificate")}
      />
      <Check checked={values.accept_identity} onValue={field("accept_identity").onValue}>
        Accept a UUID or serial number that differs from that of the host
      </Check>
    </FormDialog>
  );
}
