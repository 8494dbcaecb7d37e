import { readFile } from "../../api/client";
import { forbidden } from "../../api/session";
import { useAction } from "../../parts/action";
import { Button } from "../../parts/button";
import { Panel } from "../../parts/panel";

/** Time for the browser to begin saving the file. */
const KEEP_MS = 60_000;

async function saveBackup(): Promise<void> {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(await readFile("/cluster/backup"));
  link.download = `drover-${new Date().toISOString().slice(0, 10)}.backup`;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), KEEP_MS);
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
