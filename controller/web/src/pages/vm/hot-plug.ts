import type { Vm } from "../../api/types";

/** Why devices cannot be attached or detached now; null: they can. */
export function whyNoHotPlug(vm: Vm): string | null {
  if (vm.migration !== null) return "Not available during a migration";
  if (vm.snapshot !== null) return "Not available while a snapshot is being taken";
  return null;
}
