import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { clusterStatus } from "../../api/sources";
import type { Cluster } from "../../api/types";
import { span } from "../../lib/format";
import { policyChange, policyForm, policyInWords } from "../../lib/migration-policy";
import { FormDialog } from "../../parts/dialog";
import { DialogButton } from "../../parts/dialog-button";
import { Check, TextField } from "../../parts/field";
import { Folded } from "../../parts/folded";
import { Loaded } from "../../parts/loaded";
import { MigrationPolicyFields } from "../../parts/migration-policy-fields";
import { Notice } from "../../parts/notice";
import { Facts, Panel } from "../../parts/panel";

const HOUR_MS = 3_600_000;

export function SettingsPanel() {
  const live = useLive(clusterStatus);
  const { value } = live;
  const edit = value && (
    <DialogButton
      little
      why={forbidden("admin")}
      dialog={(close) => <SettingsDialog cluster={value} onClose={close} />}
    >
      Change the settings
    </DialogButton>
  );
  return (
    <Panel title="Settings" actions={edit}>
      <Loaded live={live}>
        {({ settings, feature_level: level }) => (
          <Facts
            facts={[
              ["Lease", `${settings.lease_ms / 1000} s`],
              [
                "Automatic fence",
                settings.fence_after_ms > 0 ? `after ${settings.fence_after_ms / 1000} s` : "off",
              ],
              ["Start delay", `${settings.start_delay_ms / 1000} s`],
              ["Unpublished images for teams", settings.team_images ? "on" : "off"],
              ["Trash", settings.trash_retention_ms > 0 ? span(settings.trash_retention_ms) : "off"],
              ["Maximum blackout", `${settings.max_downtime_ms} ms`],
              ["Migration policy", policyInWords({ ...settings.migration_policy, max_downtime_ms: null })],
              ["Feature level", level && `${level.current}${level.held ? " (held)" : ""}`],
            ]}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function SettingsDialog({ cluster, onClose }: { cluster: Cluster; onClose: () => void }) {
  // Only edited values are sent, so that concurrent changes are not overwritten.
  const [{ settings, feature_level }] = useState(cluster);
  const wasHeld = feature_level?.held ?? false;
  const [lease, setLease] = useState(String(settings.lease_ms));
  const [fence, setFence] = useState(String(settings.fence_after_ms));
  const [delay, setDelay] = useState(String(settings.start_delay_ms));
  const [teamImages, setTeamImages] = useState(settings.team_images);
  const trashHours = String(settings.trash_retention_ms / HOUR_MS);
  const [trash, setTrash] = useState(trashHours);
  const [policy, setPolicy] = useState(policyForm(settings.migration_policy));
  const [held, setHeld] = useState(wasHeld);
  const submit = async () => {
    const body = {
      ...(Number(lease) !== settings.lease_ms && { lease_ms: Number(lease) }),
      ...(Number(fence) !== settings.fence_after_ms && { fence_after_ms: Number(fence) }),
      ...(Number(delay) !== settings.start_delay_ms && { start_delay_ms: Number(delay) }),
      ...(teamImages !== settings.team_images && { team_images: teamImages }),
      ...(trash !== trashHours && { trash_retention_ms: Math.round(Number(trash) * HOUR_MS) }),
      ...policyChange(settings.migration_policy, policy),
    };
    if (Object.keys(body).length > 0) await change("PATCH", "/cluster/settings", { body });
    if (held !== wasHeld) await change("PATCH", "/cluster/feature-level", { body: { held } });
    touch("cluster/");
  };
  return (
    <FormDialog title="Cluster settings" submit="Save" onSubmit={submit} onClose={onClose}>
      <TextField
        label="Lease (ms)"
        hint="2000 to 30000; below 3500 all hosts need witnesses. Highly available guests run this long without controllers and witnesses; a longer lease delays failover"
        type="number"
        min={1}
        value={lease}
        onValue={setLease}
        required
      />
      <TextField
        label="Fence unreachable hosts after (ms)"
        hint="10000 to 86400000, or 0 for never. Their highly available VMs restart on other hosts, even if the guests are healthy"
        type="number"
        min={0}
        value={fence}
        onValue={setFence}
        required
      />
      <TextField
        label="Start delay (ms)"
        hint="Between VMs of different priorities, after a power cut or a cluster shutdown"
        type="number"
        min={0}
        value={delay}
        onValue={setDelay}
        required
      />
      <TextField
        label="Keep the trash for (hours)"
        hint="Also applies to existing entries; 0 empties the trash and turns it off"
        type="number"
        min={0}
        step="any"
        value={trash}
        onValue={setTrash}
        required
      />
      <Folded title="Migration policy">
        <MigrationPolicyFields value={policy} onValue={setPolicy} inherited="default" />
      </Folded>
      <Check checked={teamImages} onValue={setTeamImages}>
        Let teams use, and so read, images that are not published to them
      </Check>
      <Check checked={held} onValue={setHeld}>
        Hold the feature level, so that an upgrade can be rolled back
      </Check>
      {wasHeld && !held && (
        <Notice tone="warn">Once the level has risen, older controllers cannot run this cluster.</Notice>
      )}
    </FormDialog>
  );
}
