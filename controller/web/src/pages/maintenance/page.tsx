// The maintenance of a host: plan, drain, safe to reboot, restore. It continues if the page is closed.

import "./maintenance.css";

import { useLive } from "../../api/live";
import { host as hostSource, maintenanceRuns } from "../../api/sources";
import type { Host } from "../../api/types";
import { ignoresCeph, type Step, stepOf } from "../../lib/drain";
import { Loaded } from "../../parts/feedback/loaded";
import { Page } from "../../parts/layout/page";
import { Status } from "../../parts/feedback/status";
import { DrainingStep } from "./draining";
import { PlanStep } from "./plan";
import { RebootStep } from "./reboot";
import { ReturnedVms } from "./returned";

const STEPS: readonly (readonly [Step, string])[] = [
  ["plan", "Plan"],
  ["drain", "Move VMs away"],
  ["reboot", "Safe to reboot"],
  ["restore", "Bring VMs back"],
];

export function MaintenancePage({ name }: { name: string }) {
  const live = useLive(hostSource(name));
  const run = useLive(maintenanceRuns).value?.find(({ state }) => state === "running");
  const status = live.value?.status;
  return (
    <Page
      title={`Maintenance of ${name}`}
      parent={["/maintenance", "Maintenance"]}
      state={status && <Status tone={status.tone}>{status.summary}</Status>}
    >
      <p class="for-readers" role="status">
        {status && `${name} is ${status.summary}`}
      </p>
      <Loaded live={live}>
        {(host) =>
          run && host.cordon?.requested_by === "leader" ? (
            <p>
              <a href="/maintenance">Maintenance run {run.number}</a> is updating {name}, and brings its VMs
              back. Do not switch the host off.
            </p>
          ) : (
            <>
              <ReturnedVms host={host} />
              <Steps host={host} />
              <CurrentStep host={host} />
            </>
          )
        }
      </Loaded>
    </Page>
  );
}

function Steps({ host }: { host: Host }) {
  const current = stepOf(host);
  const reached = STEPS.findIndex(([step]) => step === current);
  return (
    <ol class="steps" aria-label="Steps">
      {STEPS.map(([step, name], index) => (
        <li
          key={step}
          class={index < reached ? "past" : ""}
          aria-current={step === current ? "step" : undefined}
        >
          {step === "reboot" && ignoresCeph(host) ? "Reboot" : name}
        </li>
      ))}
    </ol>
  );
}

function CurrentStep({ host }: { host: Host }) {
  switch (stepOf(host)) {
    case "plan":
      return <PlanStep host={host} />;
    case "reboot":
      return <RebootStep host={host} />;
    case "drain":
    case "restore":
      return <DrainingStep host={host} />;
  }
}
