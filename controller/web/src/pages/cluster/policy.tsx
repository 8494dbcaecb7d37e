import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { policy as policySource } from "../../api/sources";
import type { Policy } from "../../api/types";
import { FormDialog } from "../../parts/dialog";
import { DialogButton } from "../../parts/dialog-button";
import { Check, TextField } from "../../parts/field";
import { Loaded } from "../../parts/loaded";
import { Facts, Panel } from "../../parts/panel";

export function PolicyPanel() {
  const live = useLive(policySource);
  const { value, etag } = live;
  return (
    <Panel
      title="Policy"
      actions={
        value && (
          <DialogButton
            little
            why={forbidden("admin")}
            dialog={(close) => <PolicyDialog policy={value} etag={etag} onClose={close} />}
          >
            Change the policy
          </DialogButton>
        )
      }
    >
      <Loaded live={live}>
        {(policy) => (
          <Facts
            facts={[
              ["Host failures to tolerate", policy.failures_to_tolerate],
              ["Enforced", policy.enforce ? "yes" : "no"],
              ["Automatic balancing", policy.balance ? "on" : "off"],
            ]}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function PolicyDialog({
  policy,
  etag,
  onClose,
}: {
  policy: Policy;
  etag: string | null;
  onClose: () => void;
}) {
  const [ifMatch] = useState(etag);
  const [failures, setFailures] = useState(String(policy.failures_to_tolerate));
  const [enforce, setEnforce] = useState(policy.enforce);
  const [balance, setBalance] = useState(policy.balance);
  const submit = async () => {
    await change("PATCH", "/cluster/policy", {
      body: { failures_to_tolerate: Number(failures), enforce, balance },
      ifMatch,
    });
    touch("cluster/");
  };
  return (
    <FormDialog title="Cluster policy" submit="Save" onSubmit={submit} onClose={onClose}>
      <TextField
        label="Host failures to tolerate"
        hint="All VMs should be able to restart after this many hosts are lost"
        type="number"
        min={0}
        max={16}
        value={failures}
        onValue={setFailures}
        required
      />
      <Check checked={enforce} onValue={setEnforce}>
        Refuse starts, resizes and drains that would violate this
      </Check>
      <Check checked={balance} onValue={setBalance}>
        Balance the hosts automatically
      </Check>
    </FormDialog>
  );
}
