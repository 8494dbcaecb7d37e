// Asks the cluster whether its policies allow a connection.

import { useState } from "preact/hooks";

import { useLive } from "../../api/live";
import { firewallExplanation } from "../../api/sources";
import type { FirewallPath } from "../../api/types";
import { forwardText, verdictText } from "../../lib/firewall";
import { Button } from "../../parts/buttons/button";
import { TextField } from "../../parts/forms/field";
import { useForm } from "../../parts/forms/form";
import { Loaded } from "../../parts/feedback/loaded";
import { Facts, Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";

export function ExplainPanel() {
  const { values, field } = useForm({ from: "", to: "", service: "" });
  const [asked, setAsked] = useState<typeof values | null>(null);
  // Editing the form hides the outdated result.
  const isAsked = asked === values;
  const { from, to, service } = values;
  const live = useLive(isAsked ? firewallExplanation(from.trim(), to.trim(), service.trim()) : null);
  const ask = (event: SubmitEvent) => {
    event.preventDefault();
    setAsked(values);
  };
  return (
    <Panel title="Explain a connection">
      <form class="stack" onSubmit={ask}>
        <TextField label="Source" hint="A VM, an IP address, or connect" {...field("from")} required />
        <TextField label="Destination" hint="A VM, a host or an IP address" {...field("to")} required />
        <TextField label="Service" hint="Such as tcp/5432 or icmp" {...field("service")} required />
        <div>
          <Button type="submit">Explain</Button>
        </div>
        <div class="stack" role="status">
          {isAsked && <Loaded live={live}>{({ paths }) => <Paths paths={paths} />}</Loaded>}
        </div>
      </form>
    </Panel>
  );
}

function Paths({ paths }: { paths: FirewallPath[] }) {
  return (
    <>
      {paths.length === 0 && <p>The two ends have no addresses of the same family.</p>}
      {paths.map(({ allowed, network, from_address, to_address, forward, outbound, inbound }, index) => (
        <Facts
          key={index}
          facts={[
            ["Verdict", <Status tone={allowed ? "good" : "bad"}>{allowed ? "allowed" : "dropped"}</Status>],
            ["Addresses", `${from_address ?? "unknown"} to ${to_address ?? "unknown"}`],
            ["Network", network ?? "none in common"],
            ["Forward", forward && forwardText(forward)],
            ["Outbound", verdictText(outbound, "to")],
            ["Inbound", verdictText(inbound, "from")],
          ]}
        />
      ))}
    </>
  );
}
