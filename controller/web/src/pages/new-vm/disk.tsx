import { useLive } from "../../api/live";
import { images } from "../../api/sources";
import { imageNames, type ImageSource } from "../../lib/images";
import type { NewVmForm } from "../../lib/new-vm";
import { Button } from "../../parts/button";
import { Check, Choice, TextField } from "../../parts/field";
import type { Form } from "../../parts/form";
import { ImageFields } from "../../parts/image-fields";
import { Notice } from "../../parts/notice";
import { Panel } from "../../parts/panel";
import { PoolField } from "../../parts/pool-field";
import { SizeField } from "../../parts/size-field";
import { VolumeField } from "../../parts/volume-field";

const BOOTS = [
  ["image", "a cloud image or an installer's ISO"],
  ["volume", "an existing volume"],
  ["kernel", "a kernel, without a disk"],
] as const;

export interface DiskPanelProps {
  form: Form<NewVmForm>;
  image: Form<ImageSource>;
  /** Whether the user is a label-scoped operator, who cannot add images. */
  isScoped: boolean;
}

export function DiskPanel({
  form: {
    values: { boot, isConfigured },
    field,
  },
  image,
  isScoped,
}: DiskPanelProps) {
  const found = useLive(images).value;
  const library = imageNames(found ?? [], "disk");
  const { from, name } = image.values;
  const hint =
    boot === "image" &&
    "A cloud image is copied to the disk. An ISO is inserted as a CD beside an empty disk";
  return (
    <Panel title="Disk">
      <div class="stack">
        <Choice label="Boots from" hint={hint} {...field("boot")} options={BOOTS} />
        {boot === "image" && (
          <>
            <ImageFields form={image} library={library} />
            {found && library.length === 0 && from === "library" && name === "" && (
              <Notice
                tone="info"
                actions={
                  !isScoped && (
                    <Button little onClick={() => image.update({ from: "file" })}>
                      Upload one
                    </Button>
                  )
                }
              >
                The hosts have no disk image or ISO yet.
              </Notice>
            )}
            <SizeField label="Disk size" unit="GiB" {...field("sizeMib")} />
            <PoolField {...field("pool")} />
          </>
        )}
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
