// The page for adding a host. Shows the join command, then the host once it has joined.

import "./join.css";

import { useState } from "preact/hooks";

import { change } from "../api/client";
import { useLive } from "../api/live";
import { forbidden } from "../api/session";
import { hosts, pools as poolsSource } from "../api/sources";
import type { CreatedJoinToken, Host } from "../api/types";
import { BRIDGE, FOLDER, joinLine, mountedPools } from "../lib/join-line";
import { at } from "../lib/path";
import { useAction } from "../parts/feedback/action";
import { Button } from "../parts/buttons/button";
import { Copy } from "../parts/buttons/copy";
import { Notice, Problem } from "../parts/feedback/notice";
import { Page } from "../parts/layout/page";
import { Panel } from "../parts/layout/panel";
import { Status } from "../parts/feedback/status";
import { Ago } from "../parts/text/time";
import { Name } from "../parts/text/unbroken";

export function JoinPage() {
  const [created, setCreated] = useState<CreatedJoinToken | null>(null);
  const [before, setBefore] = useState<readonly Host[]>([]);
  const creating = useAction({ quiet: true });
  const known = useLive(hosts).value;
  const come = created ? (known ?? []).filter(({ name }) => !before.some((host) => host.name === name)) : [];
  const allPools = useLive(poolsSource).value;
  const pools = mountedPools(before, allPools ?? []);
  const networks = before.flatMap((host) => host.networks);
  const create = () =>
    creating.run(async () => {
      const token = await change("POST", "/join-tokens", { body: {} });
      setBefore(known ?? []);
      setCreated(token);
    });
  return (
    <Page title="Add a host" parent={["/hosts", "Hosts"]}>
      <Panel title="On the new machine">
        <ol class="howto">
          <li>
            <div>Install the Drover packages. The machine needs Linux on x86-64 with KVM.</div>
          </li>
          <li>
            <div>
              Run this command as root:
              {created ? (
                <>
                  <Copy text={joinLine(created.text, pools, networks)} />
                  {pools.length > 0 ? (
                    <p>
                      Replace each {FOLDER} with the folder at which the pool is mounted on the new machine.
                      Leave out pools that the machine cannot access.
                    </p>
                  ) : (
                    <p>
                      The machine gets a local pool. For a folder that the hosts share, add{" "}
                      <code>--pool NAME={FOLDER}</code>.
                    </p>
                  )}
                  {networks.length > 0 ? (
                    <p>
                      Replace each {BRIDGE} with the new machine's bridge to that network, such as{" "}
                      <code>br0</code>. Leave out networks that the machine cannot access.
                    </p>
                  ) : (
                    <p>
                      For VMs in a bridged network, add <code>--bridge NETWORK={BRIDGE}</code>, such as{" "}
                      <code>--bridge lan=br0</code>.
                    </p>
                  )}
                  <p class="muted">
                    The token is valid for one machine, expires <Ago ms={created.token.expires_ms} />, and is
                    not shown again.
                  </p>
                </>
              ) : (
                <div class="row">
                  <Button
                    look="main"
                    why={
                      forbidden("admin") ?? (known && allPools ? null : "Hosts and pools have not loaded yet")
                    }
                    busy={creating.busy}
                    onClick={create}
                  >
                    Show the join command
                  </Button>
                </div>
              )}
              {creating.error && <Problem error={creating.error} />}
            </div>
          </li>
          <li>
            <div role="status">
              {come.length === 0 &&
                (created ? <Status tone="busy">Waiting for the host…</Status> : "The host appears here.")}
              {come.map(({ name }) => (
                <Notice key={name} tone="good">
                  <a href={at`/hosts/${name}`}>
                    <Name>{name}</Name>
                  </a>{" "}
                  has joined the cluster and accepts VMs.
                </Notice>
              ))}
            </div>
          </li>
        </ol>
      </Panel>
    </Page>
  );
}
