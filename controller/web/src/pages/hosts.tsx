import { useLive } from "../api/live";
import { forbidden } from "../api/session";
import { hosts } from "../api/sources";
import { ButtonLink } from "../parts/buttons/button-link";
import { HostTable } from "../parts/cluster/host-table";
import { Loaded } from "../parts/feedback/loaded";
import { Page } from "../parts/layout/page";
import { Panel } from "../parts/layout/panel";

export function HostsPage() {
  const live = useLive(hosts);
  return (
    <Page
      title="Hosts"
      actions={
        <ButtonLink icon="plus" href="/add/host" why={forbidden("admin")}>
          Add a host
        </ButtonLink>
      }
    >
      <Loaded live={live}>
        {(all) => (
          <Panel title={`${all.filter(({ state }) => state === "up").length} of ${all.length} are up`} flush>
            <HostTable hosts={all} />
          </Panel>
        )}
      </Loaded>
    </Page>
  );
}
