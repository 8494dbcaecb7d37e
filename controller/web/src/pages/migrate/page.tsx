// The page for choosing a migration target. Lists each host with its forecast or why it is unsuitable.

import "./migrate.css";

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { ApiError } from "../../api/errors";
import { useLive } from "../../api/live";
import { forbidden, seesCluster } from "../../api/session";
import { placement, pools as poolsSource, vm as vmSource } from "../../api/sources";
import type { DryRun, HostFit, Placement, Vm } from "../../api/types";
import { between, bytes, micros, millis } from "../../lib/format";
import { diskInWords } from "../../lib/migration";
import { DEFAULTS, type OptionsForm, optionsOf, remedies, requestOf } from "../../lib/migration-options";
import { at } from "../../lib/path";
import { hasNoRun } from "../../lib/placement";
import { navigate } from "../../lib/router";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Loaded } from "../../parts/feedback/loaded";
import { Because, Notice, Problem } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Name, unbroken } from "../../parts/text/unbroken";
import { FORECASTS_MAX, useForecasts } from "./forecasts";
import { Options } from "./options";
import { StoppedTargets } from "./stopped";

const POOL_MISSING = "pool_not_found";

export function MigratePage({ name }: { name: string }) {
  const vm = useLive(vmSource(name));
  const fits = useLive(placement(name));
  return (
    <Page title={`Migrate ${name}`} parent={[at`/vms/${name}`, name]}>
      <Loaded live={vm}>
        {(found) => {
          const Hosts = hasNoRun(found) ? StoppedTargets : Targets;
          return <Loaded live={fits}>{(where) => <Hosts vm={found} placement={where} />}</Loaded>;
        }}
      </Loaded>
    </Page>
  );
}

/** Sorts the hosts: the best first, then other suitable hosts, then unsuitable ones. */
function inOrder({ hosts, host }: Placement): HostFit[] {
  const rank = (fit: HostFit) => (fit.obstacle ? 2 : fit.best ? 0 : 1);
  // Placement rejects a host that lacks a pool, but a migration can move the disks, so let the dry run decide.
  return hosts
    .filter((fit) => fit.host !== host)
    .map((fit) => (fit.obstacle?.code === POOL_MISSING ? { ...fit, obstacle: null } : fit))
    .toSorted((one, other) => rank(one) - rank(other));
}

function Targets({ vm, placement }: { vm: Vm; placement: Placement }) {
  const [form, setForm] = useState<OptionsForm>(DEFAULTS);
  const starting = useAction({ quiet: true });
  const pools = useLive(seesCluster() ? poolsSource : null).value ?? [];
  const pool = pools.find(({ name }) => name === form.pool);
  const fits = inOrder(placement);
  const forecasts = useForecasts(
    vm.name,
    fits
      .filter(({ obstacle }) => !obstacle)
      .slice(0, FORECASTS_MAX)
      .map(({ host }) => host),
    optionsOf({ ...form, pool: pool?.name ?? "" }),
  );
  const why =
    forbidden("operator", vm.spec.labels) ??
    (vm.migration ? "The VM is already migrating" : null) ??
    (vm.state === "running" ? null : `The VM is ${vm.state}; it must be running or stopped`);
  const migrate = (to: string) =>
    starting.run(async () => {
      const { id } = await change("POST", "/migrations", { body: requestOf(vm.name, to, form) });
      navigate(at`/migrations/${id}`);
    });
  return (
    <>
      {vm.migration && (
        <Notice tone="info">
          The VM is already migrating. <a href={at`/migrations/${vm.migration}`}>Show progress</a>
        </Notice>
      )}
      {starting.error && <Problem error={starting.error} />}
      {pool?.shared === false && vm.spec.restart !== "never" && (
        <Notice tone="warn">Pool {pool.name} is not shared: the VM will not be able to fail over.</Notice>
      )}
      <Panel title={placement.host ? `Target host (now on ${placement.host})` : "Target host"} flush>
        {fits.length === 0 && <p class="nothing">The cluster has no other host.</p>}
        <table class="targets">
          <tbody>
            {fits.map((fit) => (
              <tr key={fit.host}>
                <th class="wrap">
                  <Name>{fit.host}</Name>
                  {fit.best && <div class="small text-good">best</div>}
                </th>
                <td class="wrap">
                  {fit.obstacle ? (
                    <span class="muted">{unbroken(fit.obstacle.message)}</span>
                  ) : (
                    <Outlook found={forecasts.get(fit.host)} form={form} setForm={setForm} />
                  )}
                </td>
                <td class="number">
                  {!fit.obstacle && (
                    <Button
                      look={fit.best ? "main" : undefined}
                      why={
                        why ??
                        (pool?.hosts.includes(fit.host) === false
                          ? `${fit.host} does not offer pool ${pool.name}`
                          : null)
                      }
                      busy={starting.busy}
                      label={`Migrate to ${fit.host}`}
                      onClick={() => migrate(fit.host)}
                    >
                      Migrate
                    </Button>
                  )}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      </Panel>
      <Options pools={pools} form={form} setForm={setForm} />
    </>
  );
}

interface OutlookProps {
  found: DryRun | ApiError | undefined;
  form: OptionsForm;
  setForm: (form: OptionsForm) => void;
}

function Outlook({ found, form, setForm }: OutlookProps) {
  if (!found) return <Status tone="busy">estimating…</Status>;
  if (found instanceof ApiError) return <Because reason={found} />;
  const { refusal, unknown, forecast, network_delay_s } = found;
  const disks = <Disks found={found} />;
  if (refusal) return <span class="text-warn">{unbroken(refusal.message)}</span>;
  if (!forecast)
    return (
      <>
        <span class="muted">No forecast: {unknown?.message ?? "reason unknown"}</span>
        {disks}
      </>
    );
  const ways = remedies(forecast);
  return (
    <>
      <span class="row">
        <span class="big">{micros(forecast.blackout_us)} blackout</span>
        <span class="muted">
          {millis(forecast.total_ms)} in total, {bytes(forecast.bytes)} to send
        </span>
      </span>
      {forecast.blackout_range_us && forecast.total_range_ms && (
        <div class="small muted">
          Likely range: blackout {between(forecast.blackout_range_us, micros)}, duration{" "}
          {between(forecast.total_range_ms, millis)}
        </div>
      )}
      {disks}
      {!forecast.converges && (
        <div class="text-warn">
          {forecast.reason?.message ?? "The migration would not converge"}.{" "}
          {ways.length > 0 && "The migration would converge with one of these options:"}
          <div class="row">
            {ways.map((way) => (
              <Button key={way.text} little onClick={() => setForm({ ...form, ...way.form })}>
                {way.text}
              </Button>
            ))}
          </div>
        </div>
      )}
      {network_delay_s !== null && (
        <div class="text-warn">
          The guest has no network for {network_delay_s} s after the migration: a bridge on the target has a
          spanning tree forwarding delay
        </div>
      )}
    </>
  );
}

function Disks({ found: { disks, forecast } }: { found: DryRun }) {
  if (disks.length === 0) return null;
  return (
    <>
      {forecast && (
        <div>
          Disks: {bytes(forecast.disk_bytes)} to copy in {millis(forecast.disk_ms)}
        </div>
      )}
      {disks.map((disk) => (
        <div key={disk.volume} class="small muted">
          {diskInWords(disk)}
        </div>
      ))}
    </>
  );
}
