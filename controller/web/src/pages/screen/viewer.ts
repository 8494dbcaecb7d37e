// noVNC on a WebSocket to a VM's screen. The controller keeps it open while the VM migrates or reboots; when the controller
// itself is lost, this connects again.

import RFB from "@novnc/novnc";

import { type ConsoleState, isFinalClose } from "../../api/console";
import { backoffMs } from "../../lib/backoff";
import { at } from "../../lib/path";

/** Maximum reconnection attempts; together they take about a minute. */
const FAILURES_MAX = 8;

export interface ViewerListener {
  state: (state: ConsoleState) => void;
  /** Called on Ctrl-] to move the focus out, because Tab goes to the guest. */
  leave: () => void;
}

export class Viewer {
  private rfb: RFB | null = null;
  private retry: ReturnType<typeof setTimeout> | undefined;
  private failures = 0;
  private isScaled = true;
  private readonly closed = new AbortController();

  constructor(
    private readonly vm: string,
    private readonly box: HTMLElement,
    private readonly listener: ViewerListener,
  ) {
    const options = { capture: true, signal: this.closed.signal };
    box.addEventListener("keydown", (event) => this.onKey(event), options);
    // noVNC releases held keys only on window blur. Simulate one, since key-up events now go elsewhere.
    box.addEventListener("focusout", () => window.dispatchEvent(new Event("blur")), options);
    this.connect();
  }

  /** Connects again if it is not connected. */
  resume(): void {
    if (!this.rfb) this.connect();
  }

  private connect(): void {
    clearTimeout(this.retry);
    this.listener.state({ state: "connecting" });
    const socket = new WebSocket(at`/api/v1/vms/${this.vm}/screen`);
    const rfb = new RFB(this.box, socket);
    this.rfb = rfb;
    rfb.scaleViewport = this.isScaled;
    rfb.background = "transparent";
    const canvas = this.box.querySelector("canvas");
    canvas?.setAttribute("tabindex", "0");
    canvas?.setAttribute("role", "application");
    canvas?.setAttribute("aria-label", `Screen of ${this.vm}`);
    rfb.addEventListener("connect", () => {
      this.failures = 0;
      this.listener.state({ state: "open" });
      rfb.focus();
    });
    socket.addEventListener("close", (event) => this.onClose(event), { signal: this.closed.signal });
  }

  /** Sets whether the picture is scaled to its box or shown at its native size. */
  setScaled(isScaled: boolean): void {
    this.isScaled = isScaled;
    if (this.rfb) this.rfb.scaleViewport = isScaled;
  }

  focus(): void {
    this.rfb?.focus();
  }

  sendCtrlAltDel(): void {
    this.rfb?.sendCtrlAltDel();
  }

  close(): void {
    this.closed.abort();
    clearTimeout(this.retry);
    this.rfb?.disconnect();
  }

  private onKey(event: KeyboardEvent): void {
    if (!event.ctrlKey || event.altKey || event.key !== "]") return;
    event.stopPropagation();
    this.listener.leave();
  }

  private onClose({ code, reason }: CloseEvent): void {
    this.rfb = null;
    if (isFinalClose(code)) {
      this.listener.state({ state: "closed", reason: reason || "The screen was closed" });
      return;
    }
    this.failures += 1;
    // List the likely causes, because browsers do not report why a WebSocket was refused.
    if (this.failures > FAILURES_MAX) {
      const causes = "the controller is unreachable, or too many screens are open";
      this.listener.state({ state: "closed", reason: `Cannot connect: ${causes}` });
      return;
    }
    this.listener.state({ state: "connecting" });
    this.retry = setTimeout(() => this.connect(), backoffMs(this.failures));
  }
}
