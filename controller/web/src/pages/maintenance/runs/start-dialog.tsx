import { prepare } from "../../../api/dry-run";
import { touch } from "../../../api/live";
import { optionsForm, optionsOf, optionsProblem } from "../../../lib/maintenance-options";
import { FormDialog } from "../../../parts/dialogs/dialog";
import { useForm } from "../../../parts/forms/form";
import { OptionsFields } from "./options-fields";

export function StartDialog({ onClose }: { onClose: () => void }) {
  const { values, update } = useForm(optionsForm());
  const request = prepare("POST", "/maintenance/runs", { body: optionsOf(values) });
  const start = async () => {
    await request.send();
    touch("maintenance/");
  };
  return (
    <FormDialog
      title="Update hosts"
      submit="Start the run"
      why={optionsProblem(values)}
      request={request}
      onSubmit={start}
      onClose={onClose}
    >
      <p>
        One host at a time is drained, installs its updates, and reboots if that is needed. A host that needs
        nothing is left alone, and a failure pauses the run. The run continues when you close this page.
      </p>
      <OptionsFields values={values} update={update} />
    </FormDialog>
  );
}
