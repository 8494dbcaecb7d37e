import { useLive } from "../../api/live";
import { backupStatusOf, backupStores, firewallStatus, placement } from "../../api/sources";
import type { Vm } from "../../api/types";
import { tabProblems } from "../../lib/vm-problems";
import { Notice } from "../../parts/feedback/notice";
import { unbroken } from "../../parts/text/unbroken";
import { currentTab, tabAddress } from "./tabs";

/** Links to the problems that the current tab does not show. Their own tabs report failed reads. */
export function ProblemsOnOtherTabs({ vm }: { vm: Vm }) {
  const hasStores = (useLive(backupStores).value ?? []).length > 0;
  const problems = tabProblems(vm, {
    firewall: useLive(firewallStatus({ vm: vm.name })).value?.items[0] ?? null,
    backups: useLive(hasStores ? backupStatusOf(vm.name) : null).value ?? [],
    placement: useLive(vm.state === "stopped" ? placement(vm.name) : null).value,
  }).filter(({ tab }) => tab !== currentTab());
  if (problems.length === 0) return null;
  return (
    <Notice tone="warn">
      <ul class="links" aria-label="Problems on other tabs">
        {problems.map(({ tab, text }, index) => (
          <li key={index}>
            <a href={tabAddress(vm, tab)}>{unbroken(text)}</a>
          </li>
        ))}
      </ul>
    </Notice>
  );
}
