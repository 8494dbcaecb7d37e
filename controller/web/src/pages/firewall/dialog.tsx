import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch } from "../../api/live";
import type { FirewallPolicy } from "../../api/types";
import { type DirectionForm, directionForm, joinLabels, rulesOf } from "../../lib/firewall";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { FormDialog } from "../../parts/dialog";
import { Check, NameField, TextField } from "../../parts/field";
import { useForm } from "../../parts/form";
import { ListField } from "../../parts/list-field";

/** Creates a policy if `policy` is null. */
export function PolicyDialog({ policy, onClose }: { policy: FirewallPolicy | null; onClose: () => void }) {
  // Keep the revision from when the form opened, because `policy` is updated live.
  const [revision] = useState(policy?.revision ?? null);
  const { values, field } = useForm({
    name: policy?.name ?? "",
    vms: policy?.vms ?? "",
    inbound: directionForm(policy ? policy.inbound : []),
    outbound: directionForm(policy?.outbound ?? null),
  });
  const { name, vms, inbound, outbound } = values;
  const submit = async () => {
    const content = { vms: joinLabels(vms), inbound: rulesOf(inbound), outbound: rulesOf(outbound) };
    if (policy) {
      await change("POST", "/firewall-policies/{firewall}/replace", {
        path: { firewall: name },
        body: { ...content, revision },
      });
    } else {
      await change("POST", "/firewall-policies", { body: { name, ...content } });
      navigate(at`/firewall/${name}`);
    }
    touch(`firewall/${name}`);
  };
  return (
    <FormDialog
      title={policy ? `Firewall policy ${name}` : "New firewall policy"}
      submit={policy ? "Save" : "Create"}
      why={inbound.isFiltered || outbound.isFiltered ? null : "Filter at least one direction"}
      onSubmit={submit}
      onClose={onClose}
    >
      {!policy && <NameField label="Name" {...field("name")} />}
      <TextField
        label="Selector"
        hint="Labels that a VM must all have, such as env=prod,tier=db"
        {...field("vms")}
        required
      />
      <DirectionFields direction="inbound" {...field("inbound")} />
      <DirectionFields direction="outbound" {...field("outbound")} />
      <p class="small muted">
        A service is tcp/5432, udp/5000-5010, icmp, ip/112 or any. Separate addresses, CIDRs and selectors by
        spaces. Connections that are no longer allowed end at once.
      </p>
    </FormDialog>
  );
}

interface DirectionFieldsProps {
  direction: "inbound" | "outbound";
  value: DirectionForm;
  onValue: (value: DirectionForm) => void;
}

function DirectionFields({ direction, value, onValue }: DirectionFieldsProps) {
  return (
    <>
      <Check checked={value.isFiltered} onValue={(isFiltered) => onValue({ ...value, isFiltered })}>
        Filter {direction} connections
      </Check>
      {value.isFiltered && (
        <ListField
          label={`Allowed ${direction} connections`}
          noun="rule"
          none="None."
          value={value.rules}
          onValue={(rules) => onValue({ ...value, rules })}
          blank={{ service: "", peers: "" }}
          nameOf={({ service }) => service}
        >
          {(rule, update) => (
            <>
              <TextField
                label="Service"
                value={rule.service}
                onValue={(service) => update({ service })}
                required
              />
              <TextField
                label={direction === "inbound" ? "From" : "To"}
                placeholder="anywhere"
                value={rule.peers}
                onValue={(peers) => update({ peers })}
              />
            </>
          )}
        </ListField>
      )}
    </>
  );
}
