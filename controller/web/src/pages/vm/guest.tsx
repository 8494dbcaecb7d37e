// What the guest agent reports. The guest controls every value, so all of them are shown as plain text.

import type { Guest, Vm } from "../../api/types";
import { bytes } from "../../lib/format";
import { Facts, Panel } from "../../parts/layout/panel";

const STATES: Record<Guest["agent"], string> = {
  connected: "connected",
  frozen: "connected; the file systems are frozen",
  "not-connected": "not connected; install qemu-guest-agent in the guest",
  disabled: "available from the next start on device model 12",
  unspecified: "unknown",
};

export function GuestPanel({ vm }: { vm: Vm }) {
  const guest = vm.guest;
  if (!guest) return null;
  const addresses = guest.addresses.map((found) => `${found.address}/${found.prefix} (${found.interface})`);
  return (
    <Panel title="Guest">
      <Facts
        facts={[
          ["Agent", STATES[guest.agent]],
          ["Last report", guest.age_s !== null && guest.age_s >= 10 && `${guest.age_s} s ago`],
          ["Operating system", guest.os?.name ?? false],
          ["Kernel release", guest.os?.kernel ?? false],
          ["Reported addresses", addresses.length > 0 && addresses.join(", ")],
          ["File systems", guest.filesystems.length > 0 && guest.filesystems.map(filesystemLine)],
        ]}
      />
    </Panel>
  );
}

function filesystemLine(found: Guest["filesystems"][number], index: number) {
  const { used_bytes: used, total_bytes: total } = found;
  return (
    <div key={index} class="wrap">
      {found.mountpoint} ({found.kind})
      {used !== null && total !== null && `, ${bytes(used)} of ${bytes(total)} used`}
    </div>
  );
}
