// The page of a migration: live progress, then the result.

import "./migration.css";

import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { migration as migrationSource, vm as vmSource } from "../../api/sources";
import type { Migration, MigrationPhase, Receipt } from "../../api/types";
import { bytes, counted, micros, millis } from "../../lib/format";
import { diskInWords, isCopyingDisks, isVolumeMove } from "../../lib/migration";
import { at } from "../../lib/path";
import { hasEnded, migrationState } from "../../lib/states";
import { callerName } from "../../lib/words";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { ButtonLink } from "../../parts/buttons/button-link";
import { ConfirmCancel } from "../../parts/dialogs/confirm";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Loaded } from "../../parts/feedback/loaded";
import { Because, Notice } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { Facts, Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { Name } from "../../parts/text/unbroken";
import { BlackoutPanel } from "./blackout";
import { Charts, ProgressPanel } from "./progress";

const WATCHED_MS = 500;
const ENDED_MS = 60_000;

/** Phases in which the VM belongs to the target and the migration cannot be cancelled. */
const COMMITTED: MigrationPhase[] = ["committed", "post-copy"];

/** Migration phases as displayed. The cluster reports `disk-copy` as the beginning of pre-copy. */
const PHASES: [phases: (MigrationPhase | "disk-copy")[], name: string][] = [
  [["planned", "preparing"], "Prepare"],
  [["disk-copy"], "Copy disks"],
  [["pre-copy"], "Copy memory"],
  [["switchover", "ready"], "Switch over"],
  [COMMITTED, "Run on the target"],
];

export function MigrationPage({ id }: { id: string }) {
  const [isOver, setOver] = useState(false);
  const live = useLive(migrationSource(id, isOver ? ENDED_MS : WATCHED_MS));
  const migration = live.value;
  if (migration && hasEnded(migration.phase) !== isOver) setOver(!isOver);
  const state = migration && migrationState(migration.phase);
  return (
    <Page
      title={migration ? titleOf(migration) : id}
      parent={["/migrations", "Migrations"]}
      state={state && <Status tone={state.tone}>{state.word}</Status>}
      actions={migration && <Actions migration={migration} />}
    >
      <Loaded live={live}>
        {(found) => (
          <>
            {!hasEnded(found.phase) && <Phases migration={found} />}
            <Outcome migration={found} />
            {!hasEnded(found.phase) && <Charts migration={found} readMs={live.readMs} />}
            {found.receipt && (
              <BlackoutPanel blackout={found.receipt.blackout_us} forecast={found.forecast} />
            )}
            <div class="columns">
              {found.progress && <ProgressPanel progress={found.progress} />}
              {found.receipt && <ReceiptPanel migration={found} receipt={found.receipt} />}
              <RequestPanel migration={found} />
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function titleOf(migration: Migration): string {
  const { vm, to } = migration;
  return isVolumeMove(migration) ? `Volume move of ${vm}` : `${vm} to ${to}`;
}

function Actions({ migration }: { migration: Migration }) {
  const { id, vm, phase, options } = migration;
  const switching = useAction();
  const labels = useLive(vmSource(vm)).value?.spec.labels;
  const denied = forbidden("operator", labels);
  if (hasEnded(phase)) return <ButtonLink href={at`/vms/${vm}`}>{`Go to ${vm}`}</ButtonLink>;
  const committed = COMMITTED.includes(phase) ? "The VM has already been handed over to the target" : null;
  const postcopy = prepare("POST", "/migrations/{id}/postcopy", { path: { id } });
  const cancel = prepare("POST", "/migrations/{id}/cancel", { path: { id } });
  const post = (request: typeof cancel) => async () => {
    await request.send();
    touch(`migration/${id}`);
  };
  return (
    <>
      {options.allow_postcopy && (
        <Button why={denied ?? committed} busy={switching.busy} onClick={() => switching.run(post(postcopy))}>
          Post-copy now
        </Button>
      )}
      <DialogButton
        why={denied ?? committed}
        dialog={(close) => (
          <ConfirmCancel
            title={`Cancel the migration of ${vm}?`}
            submit="Cancel the migration"
            loses="The VM stays where it is. Another migration must copy everything again."
            request={cancel}
            onSubmit={post(cancel)}
            onClose={close}
          />
        )}
      >
        Cancel the migration
      </DialogButton>
    </>
  );
}

function Phases({ migration: { phase, progress, disks } }: { migration: Migration }) {
  const shown = PHASES.filter(([phases]) => disks.length > 0 || !phases.includes("disk-copy"));
  const step = phase === "pre-copy" && progress && isCopyingDisks(progress) ? "disk-copy" : phase;
  const current = shown.findIndex(([phases]) => phases.includes(step));
  return (
    <ol class="phases" aria-label="Phases">
      {shown.map(([, name], index) => (
        <li
          key={name}
          class={index < current ? "past" : ""}
          aria-current={index === current ? "step" : undefined}
        >
          {name}
        </li>
      ))}
    </ol>
  );
}

function Outcome({ migration }: { migration: Migration }) {
  const { vm, from, to, phase, reason, ended_in, receipt } = migration;
  const what = isVolumeMove(migration) ? "volume move" : `migration from ${from}`;
  if (phase === "done") {
    return (
      <Notice tone={reason ? "bad" : "good"}>
        <a href={at`/vms/${vm}`}>{vm}</a> {from === to ? "stayed on" : "was migrated to"}{" "}
        <a href={at`/hosts/${to}`}>
          <Name>{to}</Name>
        </a>
        {receipt && `. The ${what} took ${millis(receipt.total_ms)}`}. {reason && <Because reason={reason} />}
      </Notice>
    );
  }
  if (phase !== "aborted") return null;
  return (
    <Notice tone="warn">
      {reason ? <Because reason={reason} /> : "The migration was aborted"}
      <div>
        <a href={at`/vms/${vm}`}>{vm}</a> stayed on {from}
        {ended_in && `; aborted in phase ${ended_in}`}.
      </div>
    </Notice>
  );
}

function ReceiptPanel({ migration: { forecast }, receipt }: { migration: Migration; receipt: Receipt }) {
  const { disks, encoding, post_copy } = receipt;
  const expected = (text: string | null) => text !== null && <span class="muted">, {text} expected</span>;
  return (
    <Panel title="Result">
      <Facts
        facts={[
          [
            "Duration",
            <>
              {millis(receipt.total_ms)}
              {expected(forecast && millis(forecast.total_ms))}
            </>,
          ],
          [
            "Sent",
            <>
              {bytes(receipt.bytes)} in {counted(receipt.rounds, "round")}
              {expected(forecast && bytes(forecast.bytes))}
            </>,
          ],
          [
            "Disks sent",
            disks && (
              <>
                {bytes(disks.bytes)} in {millis(disks.copy_ms)}
                {expected(forecast && bytes(forecast.disk_bytes))}
              </>
            ),
          ],
          [
            "Compression",
            encoding &&
              encoding.sent_bytes < encoding.content_bytes &&
              `${bytes(encoding.content_bytes)} of pages as ${bytes(encoding.sent_bytes)}`,
          ],
          ["vCPUs", receipt.throttle_percent > 0 && `throttled by up to ${receipt.throttle_percent} %`],
          [
            "Post-copy",
            post_copy &&
              `${millis(post_copy.duration_us / 1000)}, the guest waited ${post_copy.faults} times for a page`,
          ],
          ["Streams", `${receipt.streams}, ${receipt.plaintext ? "unencrypted" : "encrypted"}`],
          ["Round trip", receipt.round_trip_us !== null && micros(receipt.round_trip_us)],
        ]}
      />
    </Panel>
  );
}

function RequestPanel({ migration }: { migration: Migration }) {
  const { id, from, to, requested_by, created_ms, options, disks } = migration;
  return (
    <Panel title="Request">
      <Facts
        facts={[
          ["Migration", id],
          [
            "From",
            <a href={at`/hosts/${from}`}>
              <Name>{from}</Name>
            </a>,
          ],
          [
            "To",
            <a href={at`/hosts/${to}`}>
              <Name>{to}</Name>
            </a>,
          ],
          [
            "Disks",
            disks.length > 0 && disks.map((disk) => <div key={disk.volume}>{diskInWords(disk)}</div>),
          ],
          ["Requested by", requested_by && callerName(requested_by)],
          ["Started", <Ago ms={created_ms} />],
          ["Maximum blackout", options.max_downtime_ms !== null && `${options.max_downtime_ms} ms`],
          ["Deadline", options.deadline_ms !== null && millis(options.deadline_ms)],
          [
            "vCPU throttle",
            options.max_throttle_percent !== null && `up to ${options.max_throttle_percent} %`,
          ],
          ["Post-copy", options.allow_postcopy && "allowed"],
        ]}
      />
    </Panel>
  );
}
