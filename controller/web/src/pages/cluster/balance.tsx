import { change, read } from "../../api/client";
import { ApiError, failure } from "../../api/errors";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { balancePlan } from "../../api/sources";
import { begin, poll, type Task } from "../../api/task";
import type { BalanceMove } from "../../api/types";
import { counted } from "../../lib/format";
import { at } from "../../lib/path";
import { hasEnded } from "../../lib/states";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Loaded } from "../../parts/feedback/loaded";
import { Panel } from "../../parts/layout/panel";
import { TaskProgress, useTask } from "../../parts/feedback/task";
import { Name, unbroken } from "../../parts/text/unbroken";

/** Migrates one VM at a time. It stops at the first failure, because later moves rely on earlier ones. */
async function apply(moves: readonly BalanceMove[], task: Task): Promise<void> {
  for (const { vm, from, to } of moves) {
    const { value: now } = await read("/vms/{vm}", { path: { vm } });
    if (now.placement.host !== from) {
      touch("cluster/");
      throw new ApiError(`Balancing stopped at ${vm}, which has left ${from}; check the new plan`, "changed");
    }
    begin(task, `Migrating ${vm} to ${to}`);
    const { id } = await change("POST", "/migrations", {
      body: { vm, to, balancing: true },
      signal: task.signal,
    });
    const ended = await poll(
      task,
      () => read("/migrations/{id}", { path: { id } }),
      ({ phase }) => hasEnded(phase),
    );
    touch("cluster/");
    if (ended.phase !== "done") throw failure(`Balancing stopped at ${vm}`, ended.reason);
  }
}

export function BalancePanel() {
  const live = useLive(balancePlan);
  const moves = live.value?.items ?? [];
  const applying = useAction();
  const { run, step, cancel } = useTask();
  const start = () =>
    applying.run(() => run((task) => apply(moves, task)), `${counted(moves.length, "VM")} migrated`);
  const actions = applying.busy ? (
    <Button little onClick={cancel}>
      Skip the rest
    </Button>
  ) : (
    moves.length > 0 && (
      <Button little why={forbidden("operator")} onClick={start}>
        Migrate {counted(moves.length, "VM")}
      </Button>
    )
  );
  return (
    <Panel title="Balance" flush actions={actions}>
      {step && (
        <div class="inside">
          <TaskProgress step={step} />
        </div>
      )}
      <Loaded live={live}>
        {() =>
          moves.length === 0 ? (
            <p class="nothing">No migration would improve the balance.</p>
          ) : (
            <table>
              <thead>
                <tr>
                  <th>VM</th>
                  <th>Move</th>
                  <th>Reason</th>
                </tr>
              </thead>
              <tbody>
                {moves.map(({ vm, from, to, reason }) => (
                  <tr key={vm}>
                    <th class="wrap">
                      <a href={at`/vms/${vm}`}>{vm}</a>
                    </th>
                    <td class="wrap">
                      <Name>{from}</Name> → <Name>{to}</Name>
                    </td>
                    <td class="wrap">{unbroken(reason)}</td>
                  </tr>
                ))}
              </tbody>
            </table>
          )
        }
      </Loaded>
    </Panel>
  );
}
