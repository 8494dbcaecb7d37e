import { usePagedList } from "../../api/paged";
import { forbidden } from "../../api/session";
import type { Network } from "../../api/types";
import { count, counted } from "../../lib/format";
import { kindOf } from "../../lib/networks";
import { at } from "../../lib/path";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Page } from "../../parts/layout/page";
import { PagedTable } from "../../parts/tables/paged-table";
import { Status } from "../../parts/feedback/status";
import { CreateDialog } from "./dialogs";

export function NetworksPage() {
  const list = usePagedList("/networks", {}, "network/");
  return (
    <Page
      title="Networks"
      filling
      actions={
        <DialogButton
          icon="plus"
          why={forbidden("operator")}
          dialog={(close) => <CreateDialog onClose={close} />}
        >
          New network
        </DialogButton>
      }
    >
      <PagedTable
        label="Networks"
        noun="network"
        list={list}
        head={
          <tr>
            <th>Network</th>
            <th>Kind</th>
            <th class="wide">Subnet</th>
            <th class="wide">VMs</th>
            <th>State</th>
          </tr>
        }
        row={(network, position) => (
          <tr key={network.name} aria-rowindex={position}>
            <th title={network.name}>
              <a href={at`/networks/${network.name}`}>{network.name}</a>
            </th>
            <td>{kindOf(network)}</td>
            <td class="wide">{network.subnet}</td>
            <td class="wide">{count(network.vms.length)}</td>
            <td>
              <NetworkStatus network={network} />
            </td>
          </tr>
        )}
      />
    </Page>
  );
}

export function NetworkStatus({ network: { hosts, problems } }: { network: Network }) {
  if (problems.length > 0) return <Status tone="warn">{counted(problems.length, "problem")}</Status>;
  return <Status tone={hosts.length > 0 ? "good" : "warn"}>on {counted(hosts.length, "host")}</Status>;
}
