import { useState } from "preact/hooks";

import { currentHost } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { labelChange } from "../../lib/labels";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { useEdit } from "../../parts/forms/edit";
import { LabelsField } from "../../parts/forms/labels-field";

export function LabelsButton({ host }: { host: Host }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <Button little why={forbidden("operator")} onClick={() => setOpen(true)}>
        Change labels
      </Button>
      {isOpen && <LabelsDialog host={host} onClose={() => setOpen(false)} />}
    </>
  );
}

function LabelsDialog({ host, onClose }: { host: Host; onClose: () => void }) {
  const { field, changes, isEdited, save } = useEdit(host, {
    reread: currentHost,
    valuesOf: ({ labels }) => ({ labels }),
    changeOf: (before, after) => labelChange(before.labels, after.labels),
  });
  const request = prepare("PATCH", "/hosts/{host}", { path: { host: host.name }, body: { labels: changes } });
  const submit = async () => {
    await save(request.send);
    touch(`host/${host.name}`);
  };
  return (
    <FormDialog
      title={`Labels of ${host.name}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <LabelsField
        of="hosts"
        label="Labels"
        hint="VMs with a rule “on KEY=VALUE” run only on hosts with the label"
        {...field("labels")}
      />
    </FormDialog>
  );
}
