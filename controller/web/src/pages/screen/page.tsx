// The screen, keyboard and pointer of a VM with firmware.

import "./screen.css";

import { useEffect, useRef, useState } from "preact/hooks";

import type { ConsoleState } from "../../api/console";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { vm as vmSource } from "../../api/sources";
import type { KeyboardLayout, Vm } from "../../api/types";
import { at } from "../../lib/path";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { Check } from "../../parts/forms/field";
import { Notice } from "../../parts/feedback/notice";
import { Page } from "../../parts/layout/page";
import { Status } from "../../parts/feedback/status";
import { TypeTextDialog } from "./type-text";
import { Viewer } from "./viewer";

/** Why the screen is unavailable; null: the VM has a screen, or is about to get one. */
function obstacleOf({ name, spec, state, wanted_running }: Vm): string | null {
  if (spec.boot === "direct") {
    return `${name} has no screen, because it boots without firmware. Use its console, or stop it and set its boot mode to UEFI or BIOS.`;
  }
  const restarts = wanted_running && spec.restart !== "never";
  const hasEnded = state === "stopped" || (state === "failed" && !restarts);
  return hasEnded ? `${name} is not running. Its screen appears here when it starts.` : null;
}

export function ScreenPage({ name }: { name: string }) {
  const { value: vm, error } = useLive(vmSource(name));
  const [connection, setConnection] = useState<ConsoleState>({ state: "connecting" });
  const [isScaled, setScaled] = useState(true);
  const [layout, setLayout] = useState<KeyboardLayout>("us");
  const [dialog, setDialog] = useState<"text" | "reboot" | null>(null);
  const box = useRef<HTMLDivElement>(null);
  const viewer = useRef<Viewer | null>(null);
  const obstacle = vm && (forbidden("vm-user", vm.spec.labels) ?? obstacleOf(vm));
  const isShown = vm !== null && obstacle === null;

  useEffect(() => {
    if (!isShown || !box.current) return;
    const opened = new Viewer(name, box.current, {
      state: setConnection,
      leave: () => document.querySelector<HTMLElement>(".trail a")?.focus(),
    });
    viewer.current = opened;
    return () => {
      viewer.current = null;
      opened.close();
    };
  }, [name, isShown]);

  useEffect(() => viewer.current?.setScaled(isScaled), [isScaled, isShown]);

  // Reconnect when the epoch changes, because the VM may have been stopped and started between two polls.
  const epoch = vm?.placement.epoch;
  useEffect(() => viewer.current?.resume(), [epoch]);

  useEffect(() => {
    if (dialog === null) viewer.current?.focus();
  }, [dialog]);

  const showFullScreen = async () => {
    await box.current?.requestFullscreen();
    viewer.current?.focus();
  };
  const why = isShown && connection.state === "open" ? null : "The screen is not connected";
  const status = vm?.status;
  return (
    <Page
      title={`Screen of ${name}`}
      parent={[at`/vms/${name}`, name]}
      state={status && <Status tone={status.tone}>{status.summary}</Status>}
      actions={
        <>
          <span class="muted small">
            Ctrl-] leaves the screen ·{" "}
            <a href="/licenses.txt" target="_blank" rel="noopener">
              noVNC licence
            </a>
          </span>
          <Check checked={isScaled} onValue={setScaled}>
            Fit to window
          </Check>
          <Button why={why} onClick={showFullScreen}>
            Full screen
          </Button>
          <Button why={why} onClick={() => setDialog("text")}>
            Paste text
          </Button>
          <Button why={why} onClick={() => setDialog("reboot")}>
            Ctrl-Alt-Del
          </Button>
        </>
      }
      filling
    >
      <div role="status">
        {obstacle && <Notice tone="warn">{obstacle}</Notice>}
        {error && !vm && <Notice tone="bad">{error.message}</Notice>}
        {isShown && connection.state === "connecting" && <Notice tone="info">Connecting…</Notice>}
        {isShown && connection.state === "closed" && (
          <Notice
            tone="warn"
            actions={
              <Button little onClick={() => viewer.current?.resume()}>
                Reconnect
              </Button>
            }
          >
            {connection.reason}.
          </Notice>
        )}
      </div>
      {dialog === "text" && (
        <TypeTextDialog vm={name} layout={layout} onLayout={setLayout} onClose={() => setDialog(null)} />
      )}
      {dialog === "reboot" && (
        <Confirm
          title={`Press Ctrl-Alt-Del in ${name}?`}
          submit="Press"
          loses="Firmware, boot loaders and most Linux consoles reboot at once, and unsaved work is lost."
          onSubmit={() => Promise.resolve(viewer.current?.sendCtrlAltDel())}
          onClose={() => setDialog(null)}
        />
      )}
      <div ref={box} class={isShown ? "screen-box" : undefined} />
    </Page>
  );
}
