// The outcome of a restore. The cluster keeps no finished drain, so the page remembers the VMs that had left.

import { useRef } from "preact/hooks";

import { useLive } from "../../api/live";
import { allVmsOnHost } from "../../api/sources";
import type { Host } from "../../api/types";
import { departedVms } from "../../lib/drain";
import { Notice } from "../../parts/feedback/notice";
import { unbroken } from "../../parts/text/unbroken";

export function ReturnedVms({ host }: { host: Host }) {
  const departed = useRef<string[]>([]);
  departed.current = departedVms(departed.current, host);
  const hasEnded = host.drain === null && departed.current.length > 0;
  const here = useLive(hasEnded ? allVmsOnHost(host.name) : null).value;
  if (!here) return null;
  const isHere = (vm: string) => here.some(({ name }) => name === vm);
  const back = departed.current.filter(isHere);
  const away = departed.current.filter((vm) => !isHere(vm));
  return (
    <Notice
      tone={away.length > 0 ? "info" : "good"}
      actions={away.length > 0 && <a href="/activity">Events</a>}
    >
      {back.length > 0 && <p>{unbroken(`Back on ${host.name}: ${back.join(", ")}`)}</p>}
      {away.length > 0 && <p>{unbroken(`Not back on ${host.name}: ${away.join(", ")}`)}</p>}
    </Notice>
  );
}
