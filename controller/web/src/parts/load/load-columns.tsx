// Columns with the measured load. The table header fetches the load of the rendered rows.

import "./load.css";

import { signal } from "@preact/signals";
import { useEffect } from "preact/hooks";

import { type Source, useLive } from "../../api/live";
import { hostLoads, type Load, type NamedLoad, vmLoads } from "../../api/load";
import { Alarm } from "../../lib/alarm";
import { bytes } from "../../lib/format";

/** Minimum interval between requests while scrolling. */
const GATHER_MS = 400;
/** CPU wait threshold above which guests are noticeably slower. */
const HIGH_WAIT_PERCENT = 10;

function columns(sourceOf: (names: string[]) => Source<NamedLoad[]>) {
  const drawn = new Set<string>();
  const names = signal<string[]>([]);
  const loads = signal(new Map<string, Load>());
  const gather = new Alarm(() => (names.value = [...drawn].sort()));

  function Heads() {
    const { value, error } = useLive(names.value.length > 0 ? sourceOf(names.value) : null);
    useEffect(() => {
      if (error) loads.value = new Map();
      else if (value) loads.value = new Map(value.map(({ name, load }) => [name, load]));
    }, [value, error]);
    useEffect(
      () => () => {
        names.value = [];
        loads.value = new Map();
      },
      [],
    );
    return (
      <>
        <th class="load number">CPU</th>
        <th class="load number" title="Time for which vCPUs waited for a CPU">
          Wait
        </th>
        <th class="load resident number" title="Host memory in use">
          Resident
        </th>
      </>
    );
  }

  function Cells({ name }: { name: string }) {
    useEffect(() => {
      drawn.add(name);
      gather.set(GATHER_MS);
      return () => {
        drawn.delete(name);
      };
    }, [name]);
    const load = loads.value.get(name);
    const tone = load && load.cpu_wait_percent >= HIGH_WAIT_PERCENT ? "text-warn" : "";
    return (
      <>
        <td class="load number nowrap">{load && `${Math.round(load.cpu_percent)} %`}</td>
        <td class={`load number nowrap ${tone}`}>{load && `${Math.round(load.cpu_wait_percent)} %`}</td>
        <td class="load resident number nowrap">{load && bytes(load.memory_bytes)}</td>
      </>
    );
  }

  return { Heads, Cells };
}

export const VmLoad = columns(vmLoads);
export const HostLoad = columns(() => hostLoads);
