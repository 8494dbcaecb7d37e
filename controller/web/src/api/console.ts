// The console of a VM over a WebSocket. Resumes at its last offset after a disconnect.
//
//   connecting ──→ open ──(cut off)──→ connecting ──→ …
//                   └──(the VM ended, or access was denied)──→ closed ──connect()──→ connecting

import { backoffMs } from "../lib/backoff";
import { ConsoleOffset } from "../lib/console-offset";
import { count } from "../lib/format";
import { at, withQuery } from "../lib/path";
import { read } from "./client";
import { errorOf } from "./errors";

export type ConsoleState =
  | { state: "connecting" }
  | { state: "open" }
  /** Closed without automatic reconnection. */
  | { state: "closed"; reason: string };

export interface ConsoleListener {
  output: (data: Uint8Array) => void;
  /** Shows a status message that is not guest output. */
  note: (text: string) => void;
  state: (state: ConsoleState) => void;
}

/** The position of the next output. Controllers of version 0.3 send no epoch. */
interface Position {
  offset: number;
  epoch?: number;
}

/** RFC 6455 close codes after which the client does not reconnect. */
const NORMAL = 1000;
const SERVER_ERROR = 1011;

export const isFinalClose = (code: number): boolean => code === NORMAL || code === SERVER_ERROR;

export class ConsoleConnection {
  private socket: WebSocket | null = null;
  private retry: ReturnType<typeof setTimeout> | undefined;
  private failures = 0;
  /** Connection counter, used to ignore callbacks of earlier connections. */
  private attempt = 0;
  private isClosed = false;
  private readonly offset = new ConsoleOffset();

  constructor(
    private readonly vm: string,
    private readonly listener: ConsoleListener,
  ) {}

  connect(): void {
    this.close();
    this.isClosed = false;
    this.listener.state({ state: "connecting" });
    const { next: offset, epoch } = this.offset;
    const path = withQuery(at`/api/v1/vms/${this.vm}/console`, { offset, epoch });
    const socket = new WebSocket(path);
    this.socket = socket;
    socket.binaryType = "arraybuffer";
    socket.onopen = () => this.listener.state({ state: "open" });
    socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
      this.failures = 0;
      if (typeof data === "string") this.announce(JSON.parse(data) as Position);
      else this.take(new Uint8Array(data));
    };
    socket.onclose = ({ code, reason }) => {
      this.socket = null;
      void this.onClose(code, reason);
    };
  }

  /** Reconnects if the state is `closed`. */
  resume(): void {
    if (this.isClosed) this.connect();
  }

  /** Sends input to the guest. Input is dropped while disconnected. */
  send(data: string): void {
    if (this.socket?.readyState === WebSocket.OPEN) this.socket.send(new TextEncoder().encode(data));
  }

  close(): void {
    this.attempt += 1;
    clearTimeout(this.retry);
    if (!this.socket) return;
    this.socket.onclose = null;
    this.socket.onmessage = null;
    this.socket.close();
    this.socket = null;
  }

  private take(data: Uint8Array): void {
    this.offset.take(data.length);
    this.listener.output(data);
  }

  private announce({ offset: next, epoch }: Position): void {
    const jump = this.offset.announce(next, epoch);
    if (jump.kind === "lost") this.listener.note(`${count(jump.bytes)} bytes of output were dropped`);
    if (jump.kind !== "restarted") return;
    this.listener.note(`${this.vm} was restarted`);
    // The controller resumed at the end of the restarted VM's output, so reread from offset 0.
    if (next > 0) {
      this.offset.next = 0;
      this.connect();
    }
  }

  private async onClose(code: number, reason: string): Promise<void> {
    if (isFinalClose(code)) {
      this.end(reason || "The console was closed");
      return;
    }
    this.listener.state({ state: "connecting" });
    this.failures += 1;
    // Browsers hide why a WebSocket was refused, so check the VM and the session with a GET.
    const { attempt } = this;
    const refusal = await read("/vms/{vm}", { path: { vm: this.vm } }).then(() => null, errorOf);
    if (attempt !== this.attempt) return;
    if (refusal && !refusal.passing) this.end(refusal.message);
    else this.retry = setTimeout(() => this.connect(), backoffMs(this.failures));
  }

  private end(reason: string): void {
    this.isClosed = true;
    this.listener.state({ state: "closed", reason });
  }
}
