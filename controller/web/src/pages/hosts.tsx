import { useLive } from "../api/live";
import { forbidden } from "../api/session";
import { hosts } from "../api/sources";
import { ButtonLink } from "../parts/button-link";
import { HostTable } from "../parts/host-table";
import { Loaded } from "../parts/loaded";
import { Page } from "../parts/page";
import { Panel } from "../parts/panel";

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
