import { useLive } from "../../api/live";
import { images, publications } from "../../api/sources";
import type { Publication } from "../../api/types";
import { imageNames, type ImageSource } from "../../lib/images";
import type { NewVmForm } from "../../lib/new-vm";
import { Button } from "../../parts/buttons/button";
import { Check, Choice, TextField } from "../../parts/forms/field";
import type { Form } from "../../parts/forms/form";
import { ImageFields } from "../../parts/storage/image-fields";
import { NameChoice } from "../../parts/forms/name-choice";
import { Notice } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { PoolField } from "../../parts/storage/pool-field";
import { SizeField } from "../../parts/forms/size-field";
import { VolumeField } from "../../parts/storage/volume-field";

const BOOTS = [
  ["image", "a cloud image or an installer's ISO"],
  ["template", "a template"],
  ["volume", "an existing volume"],
  ["kernel", "a kernel, without a disk"],
] as const;

export interface DiskPanelProps {
  form: Form<NewVmForm>;
  image: Form<ImageSource>;
  /** Whether the user is a label-scoped operator, who cannot add images. */
  isScoped: boolean;
}

export function DiskPanel({ form, image, isScoped }: DiskPanelProps) {
  const { field } = form;
  const { boot, isConfigured } = form.values;
  const found = useLive(images).value;
  const library = imageNames(found ?? [], "disk");
  const { from, name } = image.values;
  // Operators of the whole cluster clone any VM on its own page.
  const boots = BOOTS.filter(([kind]) => isScoped || kind !== "template");
  const hint =
    boot === "image" &&
    "A cloud image is copied to the disk. An ISO is inserted as a CD beside an empty disk";
  return (
    <Panel title="Disk">
      <div class="stack">
        <Choice label="Boots from" hint={hint} {...field("boot")} options={boots} />
        {boot === "image" && (
          <>
            {isScoped ? (
              <NameChoice label="Image" names={library} {...image.field("name")} />
            ) : (
              <ImageFields form={image} library={library} />
            )}
            {found && library.length === 0 && from === "library" && name === "" && (
              <NoImage isScoped={isScoped} onUpload={() => image.update({ from: "file" })} />
            )}
            <SizeField label="Disk size" unit="GiB" {...field("sizeMib")} />
            <PoolField {...field("pool")} />
          </>
        )}
        {boot === "template" && <TemplateField form={form} />}
        {boot === "volume" && (
          <>
            <VolumeField {...field("volume")} />
            <Check checked={isConfigured} onValue={field("isConfigured").onValue}>
              Its system is set up: use cloud-init only if SSH keys or user data are given
            </Check>
          </>
        )}
        {boot === "kernel" && (
          <>
            <TextField
              label="Kernel"
              {...field("kernel")}
              options={imageNames(found ?? [], "kernel")}
              required
            />
            <TextField label="Command line" {...field("cmdline")} />
          </>
        )}
      </div>
    </Panel>
  );
}

function NoImage({ isScoped, onUpload }: { isScoped: boolean; onUpload: () => void }) {
  if (isScoped) {
    return (
      <Notice tone="info">
        No disk image or ISO is published to your team. Choose a template, or ask an administrator to publish
        an image under Access.
      </Notice>
    );
  }
  const upload = (
    <Button little onClick={onUpload}>
      Upload one
    </Button>
  );
  return (
    <Notice tone="info" actions={upload}>
      The hosts have no usable disk image or ISO.
    </Notice>
  );
}

/** Choosing a template also presets the form's vCPUs and memory. */
function TemplateField({ form: { values, update } }: { form: Form<NewVmForm> }) {
  const { value: all, error } = useLive(publications);
  const isOffered = ({ kind, teams, all_teams }: Publication) =>
    kind === "template" && (all_teams || teams.includes(values.team));
  const templates = (all ?? []).filter(isOffered);
  const named = (template: string) => templates.find(({ name }) => name === template);
  const choose = (template: string) => {
    const { vcpus, memory_mib } = named(template) ?? {};
    update({ template, ...(vcpus && memory_mib && { vcpus: String(vcpus), memoryMib: String(memory_mib) }) });
  };
  const problem = named(values.template)?.problem;
  return (
    <>
      <NameChoice
        label="Template"
        names={templates.map(({ name }) => name)}
        value={values.template}
        onValue={choose}
      />
      {problem && <Notice tone="warn">{`This template cannot be cloned now: ${problem}.`}</Notice>}
      {(all ?? error) && templates.length === 0 && (
        <Notice tone="info">
          No template is published to {values.team}. Ask an administrator to publish one under Access.
        </Notice>
      )}
    </>
  );
}
