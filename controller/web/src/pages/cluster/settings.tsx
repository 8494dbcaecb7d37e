import { change } from "../../api/client";
import { currentCluster } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { clusterStatus } from "../../api/sources";
import type { Cluster } from "../../api/types";
import { edited } from "../../lib/edit";
import { span } from "../../lib/format";
import { policyChange, policyForm, policyInWords } from "../../lib/migration-policy";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { useEdit } from "../../parts/forms/edit";
import { Check, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { Loaded } from "../../parts/feedback/loaded";
import { MigrationPolicyFields } from "../../parts/vms/migration-policy-fields";
import { Notice } from "../../parts/feedback/notice";
import { Facts, Panel } from "../../parts/layout/panel";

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

function valuesOf({ settings, feature_level }: Cluster) {
  return {
    lease: String(settings.lease_ms),
    fence: String(settings.fence_after_ms),
    delay: String(settings.start_delay_ms),
    teamImages: settings.team_images,
    trashHours: String(settings.trash_retention_ms / HOUR_MS),
    policy: policyForm(settings.migration_policy),
    held: feature_level?.held ?? false,
  };
}

function bodyOf(values: ReturnType<typeof valuesOf>) {
  return {
    lease_ms: Number(values.lease),
    fence_after_ms: Number(values.fence),
    start_delay_ms: Number(values.delay),
    team_images: values.teamImages,
    trash_retention_ms: Math.round(Number(values.trashHours) * HOUR_MS),
    held: values.held,
  };
}

function SettingsDialog({ cluster, onClose }: { cluster: Cluster; onClose: () => void }) {
  const { values, field, changes, save } = useEdit(cluster, {
    reread: currentCluster,
    valuesOf,
    changeOf: (before, after, { settings }) => ({
      ...edited(bodyOf(before), bodyOf(after)),
      ...policyChange(settings.migration_policy, after.policy),
    }),
  });
  const { held, ...body } = changes;
  const request = Object.keys(body).length > 0 && prepare("PATCH", "/cluster/settings", { body });
  const submit = async () => {
    await save(async () => {
      if (request) await request.send();
      if (held !== undefined) await change("PATCH", "/cluster/feature-level", { body: { held } });
    });
    touch("cluster/");
  };
  return (
    <FormDialog title="Cluster settings" submit="Save" request={request} onSubmit={submit} onClose={onClose}>
      <TextField
        label="Lease (ms)"
        hint="2000 to 30000; below 3500 all hosts need witnesses. Highly available guests run this long without controllers and witnesses; a longer lease delays failover"
        type="number"
        min={1}
        {...field("lease")}
        required
      />
      <TextField
        label="Fence unreachable hosts after (ms)"
        hint="10000 to 86400000, or 0 for never. Their highly available VMs restart on other hosts, even if the guests are healthy"
        type="number"
        min={0}
        {...field("fence")}
        required
      />
      <TextField
        label="Start delay (ms)"
        hint="Between VMs of different priorities, after a power cut or a cluster shutdown"
        type="number"
        min={0}
        {...field("delay")}
        required
      />
      <TextField
        label="Keep the trash for (hours)"
        hint="Also applies to existing entries; 0 empties the trash and turns it off"
        type="number"
        min={0}
        step="any"
        {...field("trashHours")}
        required
      />
      <Folded title="Migration policy">
        <MigrationPolicyFields {...field("policy")} inherited="default" />
      </Folded>
      <Check checked={values.teamImages} onValue={field("teamImages").onValue}>
        Let teams use, and so read, images that are not published to them
      </Check>
      <Check checked={values.held} onValue={field("held").onValue}>
        Hold the feature level, so that an upgrade can be rolled back
      </Check>
      {held === false && (
        <Notice tone="warn">Once the level has risen, older controllers cannot run this cluster.</Notice>
      )}
    </FormDialog>
  );
}
