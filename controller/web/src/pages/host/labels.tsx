import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Host } from "../../api/types";
import { labelChange, listed } from "../../lib/labels";
import { Button } from "../../parts/button";
import { FormDialog } from "../../parts/dialog";
import { TextField } from "../../parts/field";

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
  const [text, setText] = useState(host.labels.join(", "));
  const submit = async () => {
    await change("PATCH", "/hosts/{host}", {
      path: { host: host.name },
      body: { labels: labelChange(host.labels, listed(text)) },
    });
    touch(`host/${host.name}`);
  };
  return (
    <FormDialog title={`Labels of ${host.name}`} submit="Save" onSubmit={submit} onClose={onClose}>
      <TextField
        label="Labels"
        hint="KEY=VALUE, separated by commas. VMs with a rule “on KEY=VALUE” run only on hosts with the label"
        value={text}
        onValue={setText}
      />
    </FormDialog>
  );
}
