import { change } from "../../api/client";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { cluster, hosts } from "../../api/sources";
import { now } from "../../lib/clock";
import { download } from "../../lib/download";
import { Confirm } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";

const ROWS_MAX = 10;

/** How urgent the renewal of a certificate is. */
function certificateTone(untilS: number, nowMs: number): "good" | "warn" | "bad" {
  const days = (untilS - nowMs / 1000) / 86_400;
  if (days >= 60) return "good";
  return days < 7 ? "bad" : "warn";
}

async function exportAuthority(): Promise<void> {
  const { certificate, chain, key } = await change("POST", "/cluster/authority/export", {});
  for (const [name, pem] of Object.entries({ "ca.key": key, "ca.pem": certificate, "ca-chain.pem": chain })) {
    if (pem) download(name, new Blob([pem]));
  }
}

function ExportButton({ hasKey }: { hasKey: boolean }) {
  const confirm = (close: () => void) => (
    <Confirm
      title="Export the cluster's CA?"
      submit="Download the files"
      loses="Anyone who has ca.key can administer the cluster. Put the files into one folder, with mode 0600 for ca.key. The audit log records the export."
      onSubmit={exportAuthority}
      onClose={close}
    />
  );
  const why = forbidden("admin") ?? (hasKey ? null : "The cluster does not have the CA's key");
  return (
    <DialogButton little why={why} dialog={confirm}>
      Export the CA
    </DialogButton>
  );
}

export function CertificatesPanel() {
  const live = useLive(cluster);
  const all = [
    { owner: "The cluster's CA", untilS: live.value?.ca_until_s },
    ...(live.value?.members ?? []).map((member) => ({
      owner: `Controller ${member.name}`,
      untilS: member.certificate_until_s,
    })),
    ...(useLive(hosts).value ?? []).map((host) => ({
      owner: `Host ${host.name}`,
      untilS: host.certificate_until_s,
    })),
  ];
  const known = all.flatMap(({ owner, untilS }) => (untilS ? [{ owner, untilS }] : []));
  const next = known.toSorted((one, other) => one.untilS - other.untilS).slice(0, ROWS_MAX);
  return (
    <Panel
      title="Certificates that expire next"
      flush
      actions={<ExportButton hasKey={live.value?.renews_certificates ?? false} />}
    >
      <Loaded live={live}>
        {({ renews_certificates }) => (
          <>
            <table>
              <tbody>
                {next.map(({ owner, untilS }) => (
                  <tr key={owner}>
                    <th class="wrap">{owner}</th>
                    <td>
                      <Status tone={certificateTone(untilS, now.value)}>
                        <Ago ms={untilS * 1000} />
                      </Status>
                    </td>
                  </tr>
                ))}
              </tbody>
            </table>
            <p class="nothing">
              {renews_certificates
                ? "The cluster renews the certificates of hosts and controllers."
                : "The cluster renews no certificates, because it does not have the CA's key."}
            </p>
          </>
        )}
      </Loaded>
    </Panel>
  );
}
