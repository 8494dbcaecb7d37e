// The warnings in the result of a change that the cluster accepts.

import { inConsoleWords } from "../lib/remedies";
import type { Reason } from "./types";

interface Warned {
  warnings?: (string | Reason)[];
  notes?: Reason[];
  /** Only a publication has this key. The `problem` of other objects is their state, and no warning. */
  all_teams?: boolean;
  problem?: string | null;
}

export function warningsOf(result: object): string[] {
  const { warnings = [], notes = [], all_teams, problem }: Warned = result;
  const all = [...warnings, ...notes, ...(all_teams !== undefined && problem ? [problem] : [])];
  return all.map((each) => (typeof each === "string" ? inConsoleWords(each) : each.message));
}
