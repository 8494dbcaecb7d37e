import { read } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { policy as policySource } from "../../api/sources";
import type { Policy } from "../../api/types";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, TextField } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { Facts, Panel } from "../../parts/layout/panel";

export function PolicyPanel() {
  const live = useLive(policySource);
  const { value } = live;
  return (
    <Panel
      title="Policy"
      actions={
        value && (
          <DialogButton
            little
            why={forbidden("admin")}
            dialog={(close) => <PolicyDialog policy={value} onClose={close} />}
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

function valuesOf({ failures_to_tolerate, enforce, balance }: Policy) {
  return { failures: String(failures_to_tolerate), enforce, balance };
}

function bodyOf({ failures, ...switches }: ReturnType<typeof valuesOf>) {
  return { failures_to_tolerate: Number(failures), ...switches };
}

function PolicyDialog({ policy, onClose }: { policy: Policy; onClose: () => void }) {
  const { values, field, changes, isEdited, save } = useEdit(policy, {
    reread: (_, signal) => read("/cluster/policy", { signal }),
    valuesOf,
    changeOf: byField(bodyOf),
  });
  const request = prepare("PATCH", "/cluster/policy", { body: changes });
  const submit = async () => {
    await save(request.send);
    touch("cluster/");
  };
  return (
    <FormDialog
      title="Cluster policy"
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Host failures to tolerate"
        hint="All VMs should be able to restart after this many hosts are lost"
        type="number"
        min={0}
        max={16}
        {...field("failures")}
        required
      />
      <Check checked={values.enforce} onValue={field("enforce").onValue}>
        Refuse starts, resizes and drains that would violate this
      </Check>
      <Check checked={values.balance} onValue={field("balance").onValue}>
        Balance the hosts automatically
      </Check>
    </FormDialog>
  );
}
