// The list of notification targets. Only admins may read it.

import { change } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { notifyTargets } from "../../api/sources";
import type { NotifyTarget } from "../../api/types";
import { span } from "../../lib/format";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { LiveTable } from "../../parts/tables/live-table";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { TargetDialog } from "./target-dialog";

export function TargetsPanel() {
  const live = useLive(notifyTargets);
  const add = (
    <DialogButton little icon="plus" dialog={(close) => <TargetDialog target={null} onClose={close} />}>
      Add a target
    </DialogButton>
  );
  return (
    <Panel title="Targets" flush actions={add}>
      <LiveTable
        live={live}
        empty="No targets. The cluster tells nobody about its problems."
        columns={["Target", "Gets"]}
        wide={["Gets"]}
        row={(target) => <Line key={target.name} target={target} />}
      />
    </Panel>
  );
}

function gets({ heartbeat_ms, severity, format }: NotifyTarget): string {
  if (heartbeat_ms !== null) return `a heartbeat every ${span(heartbeat_ms)}`;
  return `${severity === "critical" ? "critical" : "all"} problems (${format})`;
}

function Line({ target }: { target: NotifyTarget }) {
  const { name, failure, failing_since_ms } = target;
  const path = { target: name };
  const testing = useAction();
  const test = () => change("POST", "/notify-targets/{target}/test", { path });
  const accepted = `${name} accepted a ${target.heartbeat_ms === null ? "test message" : "heartbeat"}`;
  const removal = prepare("DELETE", "/notify-targets/{target}", { path });
  const remove = async () => {
    await removal.send();
    touch("notify/");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Remove the target ${name}?`}
      submit="Remove the target"
      loses="The target gets no more messages, and the cluster forgets its address and credentials."
      request={removal}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <tr>
      <th class="wrap">
        {name}
        <div class="small muted">
          {target.url}
          {target.smtp_server && ` through ${target.smtp_server}`}
        </div>
        {failing_since_ms !== null && (
          <div class="small">
            <Status tone="bad">failing:</Status> {failure} (began <Ago ms={failing_since_ms} />)
          </div>
        )}
      </th>
      <td class="wide">{gets(target)}</td>
      <td class="number">
        <Button
          little
          look="quiet"
          label={`Test ${name}`}
          busy={testing.busy}
          onClick={() => testing.run(test, accepted)}
        >
          Test
        </Button>
        <DialogButton
          little
          look="quiet"
          label={`Change ${name}`}
          dialog={(close) => <TargetDialog target={target} onClose={close} />}
        >
          Change
        </DialogButton>
        <DialogButton little look="quiet" label={`Remove ${name}`} dialog={confirm}>
          Remove
        </DialogButton>
      </td>
    </tr>
  );
}
