import { Choice } from "./field";

export interface NameChoiceProps {
  label: string;
  names: readonly string[];
  value: string;
  onValue: (name: string) => void;
}

/** A required choice among existing objects. Nothing is chosen while `value` is not among the names. */
export function NameChoice({ label, names, value, onValue }: NameChoiceProps) {
  const options = [...new Set(names)].map((name) => [name, name] as const);
  return (
    <Choice
      label={label}
      value={names.includes(value) ? value : ""}
      onValue={onValue}
      options={[["", "choose one"], ...options]}
      required
    />
  );
}
