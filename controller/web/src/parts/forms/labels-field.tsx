// Fields for labels, which suggest the labels that are in use.

import "./labels-field.css";

import { useEffect, useId, useLayoutEffect, useRef, useState } from "preact/hooks";

import { useLive } from "../../api/live";
import { ownTeams, seesCluster } from "../../api/session";
import { hosts, vmsMatching } from "../../api/sources";
import { replacements, withLabels, words } from "../../lib/labels";
import { Button } from "../buttons/button";
import { TextField, type TextFieldProps } from "./field";

/** Debounce delay, which avoids a request per keystroke. */
const TYPING_MS = 250;

/** Whose labels are suggested. */
type Owners = "vms" | "hosts";

/** The labels in use. If the VMs do not fit into one page, the cluster also searches for `typed`. */
export function useKnownLabels(of: Owners, typed: string): string[] {
  const [search, setSearch] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setSearch(typed.trim()), TYPING_MS);
    return () => clearTimeout(timer);
  }, [typed]);
  const first = useLive(of === "vms" ? vmsMatching("") : null).value;
  const found = useLive(first?.next_page && search ? vmsMatching(search) : null).value;
  const ofHosts = useLive(of === "hosts" && seesCluster() ? hosts : null).value ?? [];
  const specs = [first, found].flatMap((page) => page?.items ?? []).map(({ spec }) => spec);
  const labels = [...specs, ...ofHosts].flatMap((owner) => owner.labels);
  return [...new Set([...labels, ...(of === "vms" ? ownTeams() : [])])].toSorted();
}

/** A field for one label. */
export function LabelField({ of = "vms", ...field }: TextFieldProps & { of?: Owners }) {
  return <TextField options={useKnownLabels(of, field.value)} {...field} />;
}

export interface LabelsFieldProps {
  label: string;
  hint?: string;
  of?: Owners;
  required?: boolean;
  value: readonly string[];
  onValue: (labels: string[]) => void;
}

/** A field for several labels. The one that is being typed is already part of `value`, so a form never loses it. */
export function LabelsField({ label, hint, of = "vms", required = false, value, onValue }: LabelsFieldProps) {
  const id = useId();
  const [typed, setTyped] = useState("");
  // The owner may have replaced `value`.
  const draft = value.at(-1) === typed ? typed : "";
  const chosen = draft ? value.slice(0, -1) : value;
  const known = useKnownLabels(of, draft);
  const [replaced, setReplaced] = useState("");
  const pending = draft.includes("=") ? replacements(chosen, [draft]) : "";
  const problem = pending && `A key has one value. Press Enter, and ${pending}`;
  const box = useRef<HTMLInputElement>(null);
  useLayoutEffect(() => box.current?.setCustomValidity(problem), [problem]);
  const set = (labels: readonly string[], rest: string) => {
    setTyped(rest);
    onValue(rest ? [...labels, rest] : [...labels]);
  };
  const enter = (input: HTMLInputElement, isComplete: boolean) => {
    const entered = words(input.value);
    const rest = isComplete || /[\s,]$/.test(input.value) ? "" : (entered.pop() ?? "");
    input.value = rest;
    if (entered.length > 0) setReplaced(replacements(chosen, entered));
    set(withLabels(chosen, entered), rest);
  };
  const remove = (index: number) => {
    set(chosen.toSpliced(index, 1), draft);
    setReplaced("");
    box.current?.focus();
  };
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <input
        ref={box}
        id={id}
        list={`${id}-options`}
        placeholder={chosen.length > 0 ? "Add another label" : "Choose, or type key=value"}
        autocomplete="off"
        autocapitalize="none"
        spellcheck={false}
        required={required && value.length === 0}
        value={draft}
        aria-describedby={hint ? `${id}-hint` : undefined}
        onInput={(event) => enter(event.currentTarget, isSuggestion(event))}
        onKeyDown={(event) => {
          if (event.key !== "Enter" || draft === "") return;
          event.preventDefault();
          enter(event.currentTarget, true);
        }}
      />
      {/* After the input, which a dialog then focuses instead of a button that removes. */}
      {chosen.length > 0 && (
        <ul class="chips">
          {chosen.map((each, index) => (
            <li key={each}>
              <span class="wrap">{each}</span>
              <Button little look="quiet" icon="close" label={`Remove ${each}`} onClick={() => remove(index)}>
                {null}
              </Button>
            </li>
          ))}
        </ul>
      )}
      {(problem || replaced) && (
        <div class="small text-warn wrap" role="status">
          {problem || `A key has one value: ${replaced}`}
        </div>
      )}
      <datalist id={`${id}-options`}>
        {known
          .filter((each) => !chosen.includes(each))
          .map((each) => (
            <option key={each} value={each} />
          ))}
      </datalist>
      {hint && (
        <div id={`${id}-hint`} class="hint">
          {hint}
        </div>
      )}
    </div>
  );
}

/** Whether the input comes from the list of suggestions. Chromium sends a plain event for it. */
function isSuggestion(event: Event): boolean {
  return !(event instanceof InputEvent) || event.inputType === "insertReplacementText";
}
