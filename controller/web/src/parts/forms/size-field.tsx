import { useState } from "preact/hooks";

import { count } from "../../lib/format";
import { parseMib, type SizeUnit } from "../../lib/size";
import { TextField } from "./field";

export interface SizeFieldProps {
  label: string;
  unit: SizeUnit;
  /** Initial size in MiB. */
  value: string;
  /** Called with each valid size, in MiB. While the text is invalid, the form cannot be submitted. */
  onValue: (mib: string) => void;
  minMib?: number;
  maxMib?: number;
  hint?: string;
}

/** A required size, such as `512`, `1GB` or `1.5G`. */
export function SizeField(props: SizeFieldProps) {
  const { label, unit, value, onValue, minMib = 1, maxMib = Infinity, hint = "" } = props;
  const [text, setText] = useState(unit === "GiB" ? String(Number(value) / 1024) : value);
  const problemOf = (mib: number | null) => {
    if (mib === null) return `Enter a positive number of ${unit}, or a size such as 512M or 1.5G.`;
    if (mib < minMib) return `The size must be at least ${count(minMib)} MiB.`;
    return mib > maxMib ? `The size must be at most ${count(maxMib)} MiB.` : "";
  };
  const onText = (typed: string) => {
    setText(typed);
    const mib = parseMib(typed, unit);
    if (!problemOf(mib)) onValue(String(mib));
  };
  const problem = problemOf(parseMib(text, unit));
  const summary = `${count(Number(value))} MiB. Units are accepted: 1.5G, 1GB (1,024 MiB). ${hint}`;
  return (
    <TextField
      label={`${label}, ${unit}`}
      hint={problem || summary}
      problem={problem}
      value={text}
      onValue={onText}
      required
    />
  );
}
