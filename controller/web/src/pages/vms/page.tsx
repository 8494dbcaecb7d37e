// The VM list, with filters and bulk actions.

import "./vms.css";

import { useLayoutEffect, useState } from "preact/hooks";

import { usePagedList } from "../../api/paged";
import { forbidden, labelsOfNewVm } from "../../api/session";
import type { Vm } from "../../api/types";
import type { VmAction } from "../../api/vm-actions";
import { count, counted, mib } from "../../lib/format";
import { at } from "../../lib/path";
import { currentHostOf } from "../../lib/placement";
import { stillListed } from "../../lib/selection";
import { BulkDialog } from "../../parts/vms/bulk";
import { ButtonLink } from "../../parts/buttons/button-link";
import { VmLoad } from "../../parts/load/load-columns";
import { LongTable } from "../../parts/tables/long-table";
import { Problem } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { Status } from "../../parts/feedback/status";
import { choose, ChosenBar, type ChosenProps } from "./chosen";
import { currentFilters, FilterBar, type Filters, hasFilters } from "./filters";

export function VmsPage() {
  const filters = currentFilters();
  const key = JSON.stringify(filters);
  return (
    <Page
      title="VMs"
      filling
      actions={
        <ButtonLink icon="plus" href="/add/vm" why={forbidden("operator", labelsOfNewVm())}>
          New VM
        </ButtonLink>
      }
    >
      <FilterBar filters={filters} />
      <Matching key={key} filters={filters} />
    </Page>
  );
}

/** The VMs that match the filters. Changing the filters clears the selection. */
function Matching({ filters }: { filters: Filters }) {
  const list = usePagedList("/vms", { query: filters }, "vm/");
  const [chosen, setChosen] = useState(() => choose([]));
  const [action, setAction] = useState<VmAction | null>(null);
  const version = list.version.value;
  const isRead = version > 0;
  const { pages } = list;
  useLayoutEffect(() => setChosen((old) => stillListed(old, pages.freshParts())), [pages, version]);
  return (
    <>
      <div class="row" role="status">
        {list.error.value && <Problem error={list.error.value} />}
        {!isRead && !list.error.value && <span class="muted">Loading…</span>}
        {isRead && chosen.size === 0 && (
          <Count count={pages.count} complete={pages.complete} isFiltered={hasFilters(filters)} />
        )}
        {chosen.size > 0 && (
          <ChosenBar
            chosen={chosen}
            setChosen={setChosen}
            list={list}
            filters={filters}
            onAction={setAction}
          />
        )}
      </div>
      {action && <BulkDialog action={action} vms={[...chosen.values()]} onClose={() => setAction(null)} />}
      <LongTable
        label="VMs"
        count={pages.count}
        complete={pages.complete}
        onLook={list.look}
        head={<Head loaded={() => pages.slice(0, pages.count)} chosen={chosen} setChosen={setChosen} />}
        rows={({ first, end }) =>
          pages
            .slice(first, end)
            .map((vm, index) => (
              <Row key={vm.name} vm={vm} number={first + index} chosen={chosen} setChosen={setChosen} />
            ))
        }
      />
    </>
  );
}

function Count({
  count: loaded,
  complete,
  isFiltered,
}: {
  count: number;
  complete: boolean;
  isFiltered: boolean;
}) {
  if (loaded === 0) {
    return <span class="muted">{isFiltered ? "No VM matches these filters" : "There are no VMs yet"}</span>;
  }
  const matching = complete ? (loaded === 1 ? " matches" : " match") : " that match";
  return (
    <span class="muted">
      {complete ? counted(loaded, "VM") : `The first ${count(loaded)} VMs`}
      {isFiltered && matching}
      {!complete && "; more follow as you scroll"}
    </span>
  );
}

function Head({ loaded, chosen, setChosen }: ChosenProps & { loaded: () => Vm[] }) {
  const isPart = chosen.size > 0 && chosen.size < loaded().length;
  const toggle = (checked: boolean) => setChosen(choose(checked ? loaded() : []));
  return (
    <tr>
      <th class="pick">
        <input
          type="checkbox"
          aria-label="Select all loaded VMs"
          checked={chosen.size > 0}
          indeterminate={isPart}
          onChange={(event) => toggle(event.currentTarget.checked)}
        />
      </th>
      <th>Name</th>
      <th class="state">State</th>
      <th class="wide">Host</th>
      <th class="size wide">Size</th>
      <VmLoad.Heads />
      <th class="wide">Address</th>
      <th class="wide">Labels</th>
    </tr>
  );
}

function Row({ vm, number, chosen, setChosen }: ChosenProps & { vm: Vm; number: number }) {
  const { tone, summary } = vm.status;
  const host = currentHostOf(vm) ?? vm.next_host;
  const toggle = () => {
    const changed = new Map(chosen);
    if (!changed.delete(vm.name)) changed.set(vm.name, vm);
    setChosen(changed);
  };
  const { vcpus, memory_mib, nics, labels } = vm.spec;
  // The header has row index 1.
  return (
    <tr aria-rowindex={number + 2}>
      <td>
        <input
          type="checkbox"
          aria-label={`Select ${vm.name}`}
          checked={chosen.has(vm.name)}
          onChange={toggle}
        />
      </td>
      <th title={vm.name}>
        <a href={at`/vms/${vm.name}`}>{vm.name}</a>
      </th>
      <td title={vm.reason?.message}>
        <Status tone={tone}>{summary}</Status> <span class="muted small">{vm.reason?.message}</span>
      </td>
      <td class="wide" title={host ?? ""}>
        {host && <a href={at`/hosts/${host}`}>{host}</a>}
      </td>
      <td class="wide">
        {vcpus} vCPU, {mib(memory_mib)}
      </td>
      <VmLoad.Cells name={vm.name} />
      <td class="wide">{nics.flatMap(({ ip }) => ip ?? []).join(", ")}</td>
      <td class="wide labels" title={labels.join(", ")}>
        {labels.join(", ")}
      </td>
    </tr>
  );
}
