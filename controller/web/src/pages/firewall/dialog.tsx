import { read } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import type { FirewallPolicy } from "../../api/types";
import { type DirectionForm, directionForm, NEW_PEER, rulesOf } from "../../lib/firewall";
import { words } from "../../lib/labels";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { FormDialog } from "../../parts/dialogs/dialog";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, NameField, TextField } from "../../parts/forms/field";
import { LabelsField } from "../../parts/forms/labels-field";
import { ListField } from "../../parts/forms/list-field";
import { PeersField } from "./peers-field";

function valuesOf(policy: FirewallPolicy | null) {
  return {
    name: policy?.name ?? "",
    vms: words(policy?.vms ?? ""),
    inbound: directionForm(policy ? policy.inbound : []),
    outbound: directionForm(policy?.outbound ?? null),
  };
}

function contentOf({ vms, inbound, outbound }: ReturnType<typeof valuesOf>) {
  return { vms: vms.join(","), inbound: rulesOf(inbound), outbound: rulesOf(outbound) };
}

/** Creates a policy if `policy` is null. */
export function PolicyDialog({ policy, onClose }: { policy: FirewallPolicy | null; onClose: () => void }) {
  const path = { firewall: policy?.name ?? "" };
  const { values, field, changes, isEdited, save } = useEdit(policy, {
    reread: (_, signal) => read("/firewall-policies/{firewall}", { path, signal }),
    valuesOf,
    changeOf: byField(contentOf),
  });
  const { name, inbound, outbound } = values;
  // A policy is replaced as a whole, so the other fields come from its current revision.
  const replacement = (current: FirewallPolicy | null) => {
    const body = { ...contentOf(valuesOf(current)), ...changes, revision: current?.revision ?? null };
    return prepare("POST", "/firewall-policies/{firewall}/replace", { path, body });
  };
  const creation = prepare("POST", "/firewall-policies", { body: { name, ...contentOf(values) } });
  const submit = async () => {
    if (policy) {
      await save((_, current) => replacement(current).send());
    } else {
      await creation.send();
      navigate(at`/firewall/${name}`);
    }
    touch(`firewall/${name}`);
  };
  return (
    <FormDialog
      title={policy ? `Firewall policy ${name}` : "New firewall policy"}
      submit={policy ? "Save" : "Create"}
      why={inbound.isFiltered || outbound.isFiltered ? null : "Filter at least one direction"}
      request={policy ? isEdited && replacement(policy) : creation}
      onSubmit={submit}
      onClose={onClose}
    >
      {!policy && <NameField label="Name" {...field("name")} />}
      <LabelsField
        label="Selector"
        hint="The policy applies to the VMs that have all these labels"
        {...field("vms")}
        required
      />
      <DirectionFields direction="inbound" {...field("inbound")} />
      <DirectionFields direction="outbound" {...field("outbound")} />
      <p class="small muted">
        A service is tcp/5432, udp/5000-5010, icmp, ip/112 or any. Connections that are no longer allowed end
        at once.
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
          blank={{ service: "", peers: [NEW_PEER] }}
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
              <PeersField
                preposition={direction === "inbound" ? "from" : "to"}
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
