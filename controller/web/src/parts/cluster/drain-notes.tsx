// Notes about a host's drain that several pages show.

import type { Host } from "../../api/types";
import { restartingVms } from "../../lib/drain";
import { at } from "../../lib/path";
import { Because } from "../feedback/notice";
import { unbroken } from "../text/unbroken";

/** What holds the drain up besides its stuck VMs, with the remedies. */
export function DrainWaits({ host }: { host: Host }) {
  return (
    <>
      {host.drain?.waits.map(({ message }) => (
        <p key={message} class="text-warn wrap">
          {unbroken(message)}
        </p>
      ))}
    </>
  );
}

/** The VMs that the drain has shut down, and that do not run again yet. */
export function RestartingVms({ host }: { host: Host }) {
  return (
    <>
      {restartingVms(host).map(({ vm, reason }) => (
        <p key={vm} class="wrap">
          <a href={at`/vms/${vm}`}>{vm}</a> was shut down, and{" "}
          {reason ? (
            <>
              does not run again: <Because reason={reason} />
            </>
          ) : (
            "is restarting."
          )}
        </p>
      ))}
    </>
  );
}
