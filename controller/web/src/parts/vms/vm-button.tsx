import { useState } from "preact/hooks";

import { forbidden } from "../../api/session";
import type { Vm } from "../../api/types";
import type { VmAction } from "../../api/vm-actions";
import { useAction } from "../feedback/action";
import { Button, type ButtonProps } from "../buttons/button";
import { Confirm } from "../dialogs/confirm";
import { say } from "../feedback/toasts";

export interface VmButtonProps {
  action: VmAction;
  vm: Vm;
  look?: ButtonProps["look"];
  onDone?: () => void;
}

/** A button for a VM action. Prompts for confirmation if the action is destructive. */
export function VmButton({ action, vm, look, onDone }: VmButtonProps) {
  const { verb, loses, run } = action;
  // The VM that the open dialog asks about. `vm` may become another VM with its name.
  const [asked, setAsked] = useState<Vm | null>(null);
  const direct = useAction();
  const why = forbidden(action.role, vm.spec.labels) ?? action.obstacle(vm);
  const submit = async () => {
    say(`${vm.name} ${await run(asked ?? vm)}`);
    onDone?.();
  };
  return (
    <>
      <Button
        look={look}
        why={why}
        busy={direct.busy}
        onClick={() => (loses ? setAsked(vm) : direct.run(submit))}
      >
        {verb}
      </Button>
      {asked && loses && (
        <Confirm
          title={`${verb} ${vm.name}?`}
          submit={`${verb} ${vm.name}`}
          loses={loses}
          request={action.requestOf(asked)}
          onSubmit={submit}
          onClose={() => setAsked(null)}
        />
      )}
    </>
  );
}
