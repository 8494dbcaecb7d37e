import { forbidden } from "../../api/session";
import { type ImageSource, nameOfFile, nameOfUrl } from "../../lib/images";
import { Choice, FileField, TextField } from "../forms/field";
import type { Form } from "../forms/form";

const SOURCES = [
  ["library", "an image on the hosts"],
  ["file", "upload a file"],
  ["url", "download from a URL"],
] as const;

export interface ImageFieldsProps {
  form: Form<ImageSource>;
  /** Names of the images to choose from; absent if the image must be a new one. */
  library?: readonly string[];
}

export function ImageFields({ form: { values, field, update }, library }: ImageFieldsProps) {
  const { from } = values;
  return (
    <>
      {forbidden("operator") === null && (
        <Choice label="Source" {...field("from")} options={library ? SOURCES : SOURCES.slice(1)} />
      )}
      {from === "file" && (
        <FileField label="File" onValue={(file) => update({ file, name: nameOfFile(file?.name ?? "") })} />
      )}
      {from === "url" && (
        <>
          <TextField
            label="URL"
            hint="Must be allowed by media.url_prefixes in the controllers' configuration"
            value={values.url}
            onValue={(url) => update({ url, name: nameOfUrl(url) })}
            required
          />
          <TextField
            label="SHA-256"
            hint="Optional. A file with another digest is discarded"
            {...field("sha256")}
          />
        </>
      )}
      {from === "library" ? (
        <TextField label="Image" {...field("name")} options={library ?? []} required />
      ) : (
        <TextField label="Store as" {...field("name")} required />
      )}
    </>
  );
}
