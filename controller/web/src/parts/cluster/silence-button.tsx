// Silences a problem, or any subject.

import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import { FormDialog } from "../dialogs/dialog";
import { DialogButton } from "../dialogs/dialog-button";
import { Choice, TextField } from "../forms/field";
import { useForm } from "../forms/form";

/** The REST API's word for a silence of all kinds. */
export const ALL_KINDS = "all";
const HOUR_MS = 3_600_000;
const DURATIONS = [
  ["1", "1 hour"],
  ["2", "2 hours"],
  ["8", "8 hours"],
  ["24", "1 day"],
  ["168", "7 days"],
  ["720", "30 days"],
  ["8760", "1 year"],
] as const;

interface Silenced {
  kind: string;
  subject: string;
}

export function SilenceButton({ kind, subject }: Silenced) {
  return (
    <DialogButton
      little
      look="quiet"
      label={`Silence ${kind} of ${subject}`}
      why={forbidden("operator")}
      dialog={(close) => <SilenceDialog problem={{ kind, subject }} onClose={close} />}
    >
      Silence
    </DialogButton>
  );
}

/** If `problem` is null, the user types the subject and the kind. */
export function SilenceDialog({ problem, onClose }: { problem: Silenced | null; onClose: () => void }) {
  const { values, field } = useForm({
    subject: problem?.subject ?? "",
    kind: problem?.kind ?? "",
    hours: "2",
    comment: "",
  });
  const body = {
    subject: values.subject.trim(),
    kind: values.kind.trim() || ALL_KINDS,
    duration_ms: Number(values.hours) * HOUR_MS,
    comment: values.comment.trim(),
  };
  const request = prepare("POST", "/silences", { body });
  const submit = async () => {
    await request.send();
    touch("cluster/");
  };
  return (
    <FormDialog
      title={problem ? `Silence ${problem.subject}` : "Add a silence"}
      submit="Silence"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>Silenced problems stay in the list, but are not sent. Neither are the problems that they cause.</p>
      {problem ? (
        <Choice
          label="Kind"
          {...field("kind")}
          options={[
            [problem.kind, `only ${problem.kind}`],
            [ALL_KINDS, "all kinds"],
          ]}
        />
      ) : (
        <>
          <TextField label="Subject" hint="Such as host/host3 or vm/db" required {...field("subject")} />
          <TextField label="Kind" hint="Such as host_down. Leave empty for all" {...field("kind")} />
        </>
      )}
      <Choice<string> label="Duration" options={DURATIONS} {...field("hours")} />
      <TextField label="Comment" maxLength={256} {...field("comment")} />
    </FormDialog>
  );
}
