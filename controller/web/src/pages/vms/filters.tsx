// Filters of the VM list. They are stored in the URL, so that it can be bookmarked and shared.

import { useState } from "preact/hooks";

import { useLive } from "../../api/live";
import { hosts } from "../../api/sources";
import type { VmState } from "../../api/types";
import { query, setQuery } from "../../lib/router";
import { VM_STATES } from "../../lib/states";
import { Button } from "../../parts/buttons/button";
import { useKnownLabels } from "../../parts/forms/labels-field";
import { QueryField } from "../../parts/forms/query-field";

export interface Filters {
  search: string;
  state: VmState | null;
  host: string;
  label: string;
}

export function currentFilters(): Filters {
  const value = (name: string) => query.value.get(name) ?? "";
  const state = VM_STATES.find((known) => known === value("state")) ?? null;
  return { search: value("search"), state, host: value("host"), label: value("label") };
}

export function hasFilters(filters: Filters): boolean {
  return Object.values(filters).some(Boolean);
}

function LabelOptions({ typed }: { typed: string }) {
  return (
    <>
      {useKnownLabels("vms", typed).map((label) => (
        <option key={label} value={label} />
      ))}
    </>
  );
}

export function FilterBar({ filters }: { filters: Filters }) {
  const known = useLive(hosts).value ?? [];
  // The suggestions cost a request, so they wait until the user turns to the filters.
  const [isInUse, setInUse] = useState(false);
  const clear = () => setQuery({ search: null, state: null, host: null, label: null });
  return (
    <search class="filters" onFocusIn={() => setInUse(true)}>
      <QueryField name="search" label="Name, label or address" value={filters.search} />
      <select
        aria-label="State"
        value={filters.state ?? ""}
        onChange={(event) => setQuery({ state: event.currentTarget.value })}
      >
        <option value="">Any state</option>
        {VM_STATES.map((state) => (
          <option key={state}>{state}</option>
        ))}
      </select>
      <select
        aria-label="Host"
        value={filters.host}
        onChange={(event) => setQuery({ host: event.currentTarget.value })}
      >
        <option value="">Any host</option>
        {known.map(({ name }) => (
          <option key={name}>{name}</option>
        ))}
        {filters.host && !known.some(({ name }) => name === filters.host) && <option>{filters.host}</option>}
      </select>
      <QueryField name="label" label="Label, e.g. team=web" value={filters.label} list="known-labels" />
      <datalist id="known-labels">{isInUse && <LabelOptions typed={filters.label} />}</datalist>
      {hasFilters(filters) && (
        <Button look="quiet" icon="close" onClick={clear}>
          Clear
        </Button>
      )}
    </search>
  );
}
