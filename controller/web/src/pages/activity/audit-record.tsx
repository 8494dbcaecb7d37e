// One record of the audit log, with all its old and new values.

import type { AuditRecord } from "../../api/types";
import { fieldName, resultOf, valueText } from "../../lib/audit";
import { counted, instant } from "../../lib/format";
import { callerName, capitalized, inWords } from "../../lib/words";
import { Button } from "../../parts/buttons/button";
import { Dialog } from "../../parts/dialogs/dialog";
import { Because } from "../../parts/feedback/notice";
import { Facts } from "../../parts/layout/panel";

export function RecordDialog({ record, onClose }: { record: AuditRecord; onClose: () => void }) {
  const { action, subject, error, changes, omitted_changes } = record;
  return (
    <Dialog title={`${capitalized(inWords(action))} ${subject ?? ""}`} onClose={onClose}>
      <Facts
        facts={[
          ["Time", instant(record.time_ms)],
          ["Caller", callerName(record.caller)],
          ["Source", record.from],
          ["Token", record.token],
          ["Result", resultOf(record).word],
          ["Reason", error && <Because reason={error} />],
        ]}
      />
      {changes.length > 0 && (
        <table class="changed-values">
          <thead>
            <tr>
              <th>Field</th>
              <th>Old value</th>
              <th>New value</th>
            </tr>
          </thead>
          <tbody>
            {changes.map((change, index) => (
              <tr key={index}>
                <th>{fieldName(record, change)}</th>
                <td>{valueText(change.old)}</td>
                <td>{valueText(change.new)}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
      {omitted_changes > 0 && (
        <p class="muted">
          At least {counted(omitted_changes, "further change")} did not fit into the record.
        </p>
      )}
      <footer>
        <Button onClick={onClose}>Close</Button>
      </footer>
    </Dialog>
  );
}
