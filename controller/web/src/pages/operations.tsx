import { operations } from "../api/sources";
import { isActive } from "../lib/states";
import { Loaded } from "../parts/feedback/loaded";
import { OperationTable, useOperations } from "../parts/cluster/operation";
import { Page } from "../parts/layout/page";
import { Panel } from "../parts/layout/panel";

export function OperationsPage() {
  const live = useOperations(operations);
  return (
    <Page title="Operations">
      <Loaded live={live}>
        {({ items, next_page }) => {
          const active = items.filter(isActive);
          const ended = items.filter((operation) => !isActive(operation));
          return (
            <>
              <Panel title="In progress" flush>
                {active.length === 0 ? (
                  <p class="nothing">No operations in progress.</p>
                ) : (
                  <OperationTable operations={active} />
                )}
              </Panel>
              {ended.length > 0 && (
                <Panel title="Ended" flush>
                  <OperationTable operations={ended} />
                </Panel>
              )}
              {next_page !== null && (
                <p class="muted">
                  Only {items.length} operations are shown. <code>ctl operation list</code> has the others.
                </p>
              )}
            </>
          );
        }}
      </Loaded>
    </Page>
  );
}
