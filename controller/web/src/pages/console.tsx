// The serial console of a VM. Survives migrations, controller restarts and page reloads.

import "../parts/terminal/terminal.css";

import { useEffect, useRef, useState } from "preact/hooks";

import { ConsoleConnection, type ConsoleState } from "../api/console";
import { useLive } from "../api/live";
import { forbidden } from "../api/session";
import { vm as vmSource } from "../api/sources";
import { at } from "../lib/path";
import { Button } from "../parts/buttons/button";
import { Check } from "../parts/forms/field";
import { Notice } from "../parts/feedback/notice";
import { Page } from "../parts/layout/page";
import { Status } from "../parts/feedback/status";
import type { TerminalHandle } from "../parts/terminal/terminal";

const CONNECTING: ConsoleState = { state: "connecting" };

export function ConsolePage({ name }: { name: string }) {
  const { value: vm, error } = useLive(vmSource(name));
  const [connection, setConnection] = useState<ConsoleState>(CONNECTING);
  const [isReadAloud, setReadAloud] = useState(false);
  const box = useRef<HTMLDivElement>(null);
  const terminal = useRef<TerminalHandle | null>(null);
  const socket = useRef<ConsoleConnection | null>(null);
  const denied = vm && forbidden("vm-user", vm.spec.labels);
  const isAllowed = vm !== null && denied === null;

  useEffect(() => {
    const element = box.current;
    if (!isAllowed || !element) return;
    let close: (() => void) | undefined;
    let isGone = false;
    void import("../parts/terminal/terminal").then(({ openTerminal }) => {
      if (isGone) return;
      const opened = openTerminal(element, {
        input: (data) => connected.send(data),
        leave: () => document.querySelector<HTMLElement>(".trail a")?.focus(),
      });
      const connected = new ConsoleConnection(name, {
        output: opened.write,
        note: (text) => opened.write(`\r\n\x1b[2m[${text}]\x1b[0m\r\n`),
        state: setConnection,
      });
      [terminal.current, socket.current] = [opened, connected];
      connected.connect();
      opened.focus();
      close = () => {
        connected.close();
        opened.dispose();
      };
    });
    return () => {
      isGone = true;
      close?.();
    };
  }, [name, isAllowed]);

  useEffect(() => terminal.current?.setScreenReader(isReadAloud), [isReadAloud]);

  // Reconnect when the VM is started again, which changes its epoch.
  const epoch = vm?.placement.epoch;
  useEffect(() => socket.current?.resume(), [epoch]);

  const status = vm?.status;
  return (
    <Page
      title={`Console of ${name}`}
      parent={[at`/vms/${name}`, name]}
      state={status && <Status tone={status.tone}>{status.summary}</Status>}
      actions={
        <>
          <span class="muted small">Ctrl-] leaves the terminal</span>
          <Check checked={isReadAloud} onValue={setReadAloud}>
            Screen reader
          </Check>
        </>
      }
      filling
    >
      <div role="status">
        {denied && <Notice tone="warn">{denied}</Notice>}
        {error && !vm && <Notice tone="bad">{error.message}</Notice>}
        {isAllowed && connection.state === "connecting" && <Notice tone="info">Connecting…</Notice>}
        {connection.state === "closed" && (
          <Notice
            tone="warn"
            actions={
              <Button little onClick={() => socket.current?.connect()}>
                Reconnect
              </Button>
            }
          >
            {connection.reason}. Keyboard input is ignored.
          </Notice>
        )}
      </div>
      <div class="terminal-box">
        <div ref={box} />
      </div>
    </Page>
  );
}
