import { useLive } from "../../api/live";
import { migrationsOf } from "../../api/sources";
import type { Vm } from "../../api/types";
import { Loaded } from "../../parts/feedback/loaded";
import { MigrationTable } from "../../parts/vms/migration-table";
import { Panel } from "../../parts/layout/panel";

export function MigrationsPanel({ vm }: { vm: Vm }) {
  const live = useLive(migrationsOf(vm.name));
  return (
    <Panel title="Migrations" flush>
      <Loaded live={live}>
        {({ items }) =>
          items.length === 0 ? <p class="nothing">No migrations.</p> : <MigrationTable migrations={items} />
        }
      </Loaded>
    </Panel>
  );
}
