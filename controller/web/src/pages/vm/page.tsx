// The page of a VM: its actions, its problems and its tabs.

import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { vm as vmSource } from "../../api/sources";
import type { Vm } from "../../api/types";
import { remove, shutdown, start, stop } from "../../api/vm-actions";
import { at } from "../../lib/path";
import { hasNoRun } from "../../lib/placement";
import { navigate } from "../../lib/router";
import { ButtonLink } from "../../parts/buttons/button-link";
import { Loaded } from "../../parts/feedback/loaded";
import { Page } from "../../parts/layout/page";
import { Status } from "../../parts/feedback/status";
import { VmButton } from "../../parts/vms/vm-button";
import { CloneButton } from "./clone";
import { CrashNotice, NmiButton } from "./crash";
import { OperationsPanel } from "./operations";
import { ProblemsOnOtherTabs } from "./problems";
import { RenameButton } from "./rename";
import { RestartButton } from "./restart";
import { DeletedVmsSnapshots } from "./snapshots";
import { Standing } from "./standing";
import { TabBar, TabContent } from "./tabs";

export function VmPage({ name }: { name: string }) {
  const live = useLive(vmSource(name));
  const vm = live.value;
  const status = vm?.status;
  return (
    <Page
      title={name}
      parent={["/vms", "VMs"]}
      state={status && <Status tone={status.tone}>{status.summary}</Status>}
      actions={vm && <Actions vm={vm} />}
    >
      <Loaded live={live}>
        {(found) => (
          <>
            <Standing vm={found} />
            <CrashNotice vm={found} />
            <OperationsPanel vm={found} />
            <TabBar vm={found} />
            <ProblemsOnOtherTabs vm={found} />
            <TabContent vm={found} />
          </>
        )}
      </Loaded>
      {!vm && live.error?.status === 404 && <DeletedVmsSnapshots name={name} />}
    </Page>
  );
}

function Actions({ vm }: { vm: Vm }) {
  const canMove = vm.state === "running" || hasNoRun(vm);
  const cannotMove = canMove ? null : `The VM is ${vm.state}; it must be running or stopped`;
  return (
    <>
      {start.obstacle(vm) === null && <VmButton action={start} vm={vm} look="main" />}
      {stop.obstacle(vm) === null && (
        <>
          <RestartButton vm={vm} />
          <VmButton action={shutdown} vm={vm} />
          <VmButton action={stop} vm={vm} />
          <NmiButton vm={vm} />
        </>
      )}
      <ButtonLink
        icon="move"
        href={at`/vms/${vm.name}/migrate`}
        why={forbidden("operator", vm.spec.labels) ?? cannotMove}
      >
        Migrate
      </ButtonLink>
      <ButtonLink
        icon="console"
        href={at`/vms/${vm.name}/console`}
        why={forbidden("vm-user", vm.spec.labels)}
      >
        Console
      </ButtonLink>
      <ButtonLink icon="vm" href={at`/vms/${vm.name}/screen`} why={forbidden("vm-user", vm.spec.labels)}>
        Screen
      </ButtonLink>
      <CloneButton vm={vm} />
      <RenameButton vm={vm} />
      <VmButton action={remove} vm={vm} look="danger" onDone={() => navigate("/vms")} />
    </>
  );
}
