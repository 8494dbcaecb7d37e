import { useLive } from "../api/live";
import { migrations } from "../api/sources";
import { hasEnded } from "../lib/states";
import { Loaded } from "../parts/feedback/loaded";
import { MigrationTable } from "../parts/vms/migration-table";
import { Page } from "../parts/layout/page";
import { Panel } from "../parts/layout/panel";

export function MigrationsPage() {
  const live = useLive(migrations);
  return (
    <Page title="Migrations">
      <Loaded live={live}>
        {({ items }) => {
          const current = items.filter(({ phase }) => !hasEnded(phase));
          const ended = items.filter(({ phase }) => hasEnded(phase));
          return (
            <>
              <Panel title="In progress" flush>
                {current.length === 0 ? (
                  <p class="nothing">No migrations in progress. Start one with “Migrate” on a VM's page.</p>
                ) : (
                  <MigrationTable migrations={current} withVm />
                )}
              </Panel>
              <Panel title="Ended" flush>
                {ended.length === 0 ? (
                  <p class="nothing">None yet.</p>
                ) : (
                  <MigrationTable migrations={ended} withVm />
                )}
              </Panel>
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
