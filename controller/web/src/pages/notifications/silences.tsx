// The list of silences.

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { silences } from "../../api/sources";
import type { Silence } from "../../api/types";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { LiveTable } from "../../parts/tables/live-table";
import { Panel } from "../../parts/layout/panel";
import { ALL_KINDS, SilenceDialog } from "../../parts/cluster/silence-button";
import { Subject } from "../../parts/text/subject";
import { Ago } from "../../parts/text/time";

export function SilencesPanel() {
  const live = useLive(silences);
  const add = (
    <DialogButton
      little
      icon="plus"
      why={forbidden("operator")}
      dialog={(close) => <SilenceDialog problem={null} onClose={close} />}
    >
      Add a silence
    </DialogButton>
  );
  return (
    <Panel title="Silences" flush actions={add}>
      <LiveTable
        live={live}
        empty="No silences."
        columns={["Subject", "Ends", "Set by"]}
        wide={["Set by"]}
        row={(silence) => <Line key={`${silence.subject} ${silence.kind ?? ""}`} silence={silence} />}
      />
    </Panel>
  );
}

function Line({ silence }: { silence: Silence }) {
  const { subject, kind, comment } = silence;
  const ending = useAction();
  const end = async () => {
    await change("DELETE", "/silences", { query: { subject, kind: kind ?? ALL_KINDS } });
    touch("cluster/");
  };
  return (
    <tr>
      <th class="wrap">
        <Subject subject={subject} />
        <div class="small muted">
          {kind ?? "all kinds"}
          {comment && `: ${comment}`}
        </div>
      </th>
      <td>
        <Ago ms={silence.until_ms} />
      </td>
      <td class="wide">{silence.created_by}</td>
      <td class="number">
        <Button
          little
          look="quiet"
          label={`End the silence of ${subject}${kind ? ` (${kind})` : ""}`}
          why={forbidden("operator")}
          busy={ending.busy}
          onClick={() => ending.run(end)}
        >
          End
        </Button>
      </td>
    </tr>
  );
}
