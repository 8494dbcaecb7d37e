// Operations of the cluster. All kinds are rendered generically, because later controllers add kinds.

import "./operation.css";

import { useEffect, useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { type Live, type Source, touch, useLive } from "../../api/live";
import { forbiddenForAllVms } from "../../api/session";
import type { Operation, OperationStep, Page } from "../../api/types";
import { counted } from "../../lib/format";
import { isActive, OPERATION_TONES, STEP_TONES } from "../../lib/states";
import { callerName } from "../../lib/words";
import { ConfirmCancel } from "../dialogs/confirm";
import { DialogButton } from "../dialogs/dialog-button";
import { CopyMeter } from "../feedback/meter";
import { Because } from "../feedback/notice";
import { SideEffectList } from "../feedback/side-effects";
import { Status } from "../feedback/status";
import { Subject } from "../text/subject";
import { Ago } from "../text/time";
import { Name, unbroken } from "../text/unbroken";

/** Polling interval for steps and their progress, which emit no events. */
export const PROGRESS_MS = 1000;

/** A list of operations, which is read often while one of them is active. */
export function useOperations(source: Source<Page<Operation>>): Live<Page<Operation>> {
  const [everyMs, setEveryMs] = useState(source.everyMs);
  const live = useLive({ ...source, everyMs });
  const wantedMs = live.value?.items.some(isActive) ? PROGRESS_MS : source.everyMs;
  useEffect(() => setEveryMs(wantedMs), [wantedMs]);
  return live;
}

export function OperationTable({ operations }: { operations: readonly Operation[] }) {
  return (
    <table>
      <thead>
        <tr>
          <th>Operation</th>
          <th>State</th>
          <th class="wide">Started</th>
          <th>
            <span class="for-readers">Actions</span>
          </th>
        </tr>
      </thead>
      <tbody>
        {operations.map((operation) => (
          <Line key={operation.id} operation={operation} />
        ))}
      </tbody>
    </table>
  );
}

function Line({ operation }: { operation: Operation }) {
  const { id, title, subjects, parent, requested_by, created_ms } = operation;
  return (
    <tr>
      <th class="wrap">
        {unbroken(title)}
        <div class="small muted">
          {id}
          {parent !== null && `, part of ${parent}`}
          {subjects.map((subject) => (
            <span key={subject}>
              {" · "}
              <Subject subject={subject} />
            </span>
          ))}
        </div>
      </th>
      <td class="wrap">
        <OperationProgress operation={operation} />
      </td>
      <td class="wide wrap">
        <Ago ms={created_ms} />
        <div class="small muted">{callerName(requested_by)}</div>
      </td>
      <td class="number">
        <CancelButton operation={operation} little>
          Cancel
        </CancelButton>
      </td>
    </tr>
  );
}

/** Shows an operation's state, failure reason, notes, side effects and steps. */
export function OperationProgress({ operation }: { operation: Operation }) {
  const { state, reason, notes, side_effects, steps } = operation;
  const done = steps.filter((step) => step.state === "done").length;
  return (
    <div class="operation">
      <Status tone={OPERATION_TONES[state]}>{state}</Status>
      {reason && <Because reason={reason} />}
      {notes.map(({ message }) => (
        <div key={message} class="small wrap">
          {unbroken(message)}
        </div>
      ))}
      <SideEffectList effects={side_effects} />
      {steps.length > 0 && (
        <details class="small" open={isActive(operation)}>
          <summary>
            {done} of {counted(steps.length, "step")} done
          </summary>
          <ol>
            {steps.map((step, index) => (
              <Step key={index} step={step} />
            ))}
          </ol>
        </details>
      )}
    </div>
  );
}

function Step({ step: { title, state, host, progress, waits_for } }: { step: OperationStep }) {
  return (
    <li>
      <div class="wrap">
        <Status tone={STEP_TONES[state]}>{state}:</Status> {unbroken(title)}
        {host !== null && (
          <span class="muted">
            {" "}
            on <Name>{host}</Name>
          </span>
        )}
      </div>
      {waits_for && <div class="text-warn wrap">Waiting: {unbroken(waits_for.message)}</div>}
      {progress && <CopyMeter label={title} progress={progress} />}
    </li>
  );
}

interface CancelButtonProps {
  operation: Operation;
  little?: boolean;
  children: string;
}

/** Hidden once the operation cannot be cancelled. The cluster checks the role, which depends on the kind. */
export function CancelButton({ operation, little = false, children }: CancelButtonProps) {
  const { id, title, subjects, can_cancel } = operation;
  const request = prepare("POST", "/operations/{id}/cancel", { path: { id } });
  const cancel = async () => {
    await request.send();
    touch(`operation/${id}`, ...subjects);
  };
  if (!can_cancel) return null;
  return (
    <DialogButton
      little={little}
      label={`${children}: ${title}`}
      why={forbiddenForAllVms("vm-user")}
      dialog={(close) => (
        <ConfirmCancel
          title={`Cancel “${title}”?`}
          submit="Cancel the operation"
          loses="Its unfinished work is lost. It cannot be resumed, only started again."
          request={request}
          onSubmit={cancel}
          onClose={close}
        />
      )}
    >
      {children}
    </DialogButton>
  );
}
