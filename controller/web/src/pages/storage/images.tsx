import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { failure } from "../../api/errors";
import { importImage } from "../../api/images";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { images } from "../../api/sources";
import type { Image } from "../../api/types";
import { bytes, counted } from "../../lib/format";
import { EMPTY_SOURCE } from "../../lib/images";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check } from "../../parts/forms/field";
import { useForm } from "../../parts/forms/form";
import { ImageFields } from "../../parts/storage/image-fields";
import { LiveTable } from "../../parts/tables/live-table";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { TaskProgress, useTask } from "../../parts/feedback/task";
import { unbroken } from "../../parts/text/unbroken";

export function ImagesPanel() {
  // Poll, because the hosts' checks of a new image emit no events.
  const live = useLive({ ...images, everyMs: 5000 });
  const [leaving, setLeaving] = useState<string | null>(null);
  return (
    <Panel
      title="Images"
      flush
      actions={
        <DialogButton
          little
          icon="plus"
          why={forbidden("operator")}
          dialog={(close) => <AddDialog onClose={close} />}
        >
          Add an image
        </DialogButton>
      }
    >
      <LiveTable
        live={live}
        empty="No images. Add a cloud image, an installer's ISO or a kernel."
        columns={["Image", "Format", "Size", "Stored on"]}
        wide={["Size", "Stored on"]}
        row={(image) => (
          <Line key={`${image.name} ${image.blake3}`} image={image} onDelete={() => setLeaving(image.name)} />
        )}
      />
      {leaving && (
        <Confirm
          title={`Delete ${leaving}?`}
          submit={`Delete ${leaving}`}
          loses="The file is deleted from all hosts. Volumes that were created from it are kept."
          onSubmit={() => deleteImage(leaving)}
          onClose={() => setLeaving(null)}
        />
      )}
    </Panel>
  );
}

async function deleteImage(image: string): Promise<void> {
  const { hosts } = await change("DELETE", "/images/{image}", { path: { image } });
  touch("image/");
  const failed = hosts.find(({ reason }) => reason);
  if (failed) throw failure(`${failed.host} still has ${image}`, failed.reason);
}

function Line({ image, onDelete }: { image: Image; onDelete: () => void }) {
  const { name, kind, blake3, problem, remedy, disk_bytes, hosts } = image;
  return (
    <tr>
      <th class="wrap">{name}</th>
      <td class="wrap">
        {problem === null && blake3 === "" ? (
          <Status tone="busy">being checked</Status>
        ) : (
          <Status tone={problem === null ? "good" : "bad"}>{kind}</Status>
        )}
        {problem && <div class="small text-warn">{unbroken(problem)}</div>}
        {remedy && <code>{remedy}</code>}
      </td>
      <td class="wide nowrap">
        {bytes(image.bytes)}
        {disk_bytes !== null && disk_bytes > image.bytes && (
          <span class="muted">, disk of {bytes(disk_bytes)}</span>
        )}
      </td>
      <td class="wide nowrap" title={hosts.join(", ")}>
        {counted(hosts.length, "host")}
      </td>
      <td class="number">
        <Button little look="quiet" label={`Delete ${name}`} why={forbidden("operator")} onClick={onDelete}>
          Delete
        </Button>
      </td>
    </tr>
  );
}

function AddDialog({ onClose }: { onClose: () => void }) {
  const form = useForm(EMPTY_SOURCE);
  const { run, step } = useTask();
  const submit = () => run((task) => importImage(form.values, task));
  return (
    <FormDialog title="Add an image" submit="Add" onSubmit={submit} onClose={onClose}>
      <ImageFields form={form} />
      <Check checked={form.values.replace} onValue={(replace) => form.update({ replace })}>
        Replace another image with this name
      </Check>
      <TaskProgress step={step} />
    </FormDialog>
  );
}
