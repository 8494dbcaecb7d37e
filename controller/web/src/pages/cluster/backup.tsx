import { readFile } from "../../api/client";
import { forbidden } from "../../api/session";
import { download } from "../../lib/download";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Panel } from "../../parts/layout/panel";

async function saveBackup(): Promise<void> {
  download(`drover-${new Date().toISOString().slice(0, 10)}.backup`, await readFile("/cluster/backup"));
}

export function BackupPanel() {
  const saving = useAction();
  return (
    <Panel
      title="Backup"
      actions={
        <Button little why={forbidden("admin")} busy={saving.busy} onClick={() => saving.run(saveBackup)}>
          Download a backup
        </Button>
      }
    >
      <p>
        A backup has the controllers' state, but not the content of volumes and snapshots. It contains
        secrets: store it where only administrators can read it. <code>ctl cluster restore</code> restores it.
      </p>
    </Panel>
  );
}
