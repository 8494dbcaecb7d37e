import { useState } from "preact/hooks";

export interface Form<T> {
  values: T;
  update: (changes: Partial<T>) => void;
  /** The properties that bind a field to one value. */
  field: <K extends keyof T>(key: K) => { value: T[K]; onValue: (value: T[K]) => void };
}

export function useForm<T extends object>(initial: T): Form<T> {
  const [values, setValues] = useState(initial);
  return {
    values,
    update: (changes) => setValues((old) => ({ ...old, ...changes })),
    field: (key) => ({
      value: values[key],
      onValue: (value) => setValues((old) => ({ ...old, [key]: value })),
    }),
  };
}
