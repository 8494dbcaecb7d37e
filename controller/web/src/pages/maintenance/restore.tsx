import { actOnHost } from "../../api/host-actions";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";

/** Buttons that uncordon the host, optionally migrating its VMs back. */
export function RestoreButtons({ host }: { host: Host }) {
  const restoring = useAction();
  const hasMoved = (host.drain?.vms ?? []).some(({ to, stopped }) => to !== null || stopped);
  const why = forbidden("operator") ?? (host.state === "up" ? null : "The host is not up yet");
  const restore = (none: boolean) => () =>
    restoring.run(() => actOnHost(host.name, "restore", { none }), `${host.name} accepts VMs again`);
  return (
    <>
      <Button look="main" why={why} busy={restoring.busy} onClick={restore(false)}>
        {hasMoved ? "Restore and migrate VMs back" : "Restore"}
      </Button>
      {hasMoved && (
        <Button why={why} busy={restoring.busy} onClick={restore(true)}>
          Restore without VMs
        </Button>
      )}
    </>
  );
}
