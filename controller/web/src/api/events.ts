// The cluster's live event stream: one connection for the whole console, resumed after a disconnect.
//
//   connecting ──→ live ──(cut off, silent)──→ lost ──→ live ──→ …
//
// Pages reload their data when an event concerns it. After a reconnect, the cluster replays the
// missed events. If it no longer has them, all data is treated as changed.

import { signal } from "@preact/signals";

import { backoffMs } from "../lib/backoff";
import { refusals } from "./client";
import { SseParser } from "./sse";
import type { Event } from "./types";

/** Idle timeout of the stream. The cluster sends a keep-alive every 15 s. */
const SILENCE_MS = 40_000;

export interface Link {
  state: "connecting" | "live" | "lost";
  /** Time of the last state change, in Unix milliseconds. */
  sinceMs: number;
}

/** The connection state of the event stream. */
export const link = signal<Link>({ state: "connecting", sinceMs: Date.now() });

export interface Listener {
  /** Called with new events. */
  events: (events: Event[]) => void;
  /** Called when events may have been missed. */
  gap: () => void;
}

const listeners = new Set<Listener>();

export function listen(listener: Listener): () => void {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

let running: AbortController | null = null;

export function startEvents(): void {
  if (running) return;
  running = new AbortController();
  void follow(running.signal);
}

export function stopEvents(): void {
  running?.abort();
  running = null;
}

function report(state: Link["state"]): void {
  if (link.value.state !== state) link.value = { state, sinceMs: Date.now() };
}

async function follow(stopped: AbortSignal): Promise<void> {
  const isStopped = () => stopped.aborted;
  let last: string | null = null;
  let failures = 0;
  while (!isStopped()) {
    const connection = new AbortController();
    const silence = watchdog(() => connection.abort());
    try {
      const headers: Record<string, string> = { Accept: "text/event-stream" };
      if (last !== null) headers["Last-Event-ID"] = last;
      const response = await fetch("/api/v1/events", {
        headers,
        cache: "no-store",
        signal: AbortSignal.any([stopped, connection.signal]),
      });
      if (response.status === 401) {
        refusals.value += 1;
        return;
      }
      if (response.status === 410) last = null;
      if (response.ok && response.body) {
        failures = 0;
        // Reload on the first connection too, because pages may have loaded their data before the stream opened.
        for (const listener of listeners) listener.gap();
        report("live");
        last = await relay(response.body, last, silence.reset);
      }
    } catch {
      // Disconnected, timed out or refused: retry.
    } finally {
      silence.stop();
    }
    if (isStopped()) return;
    if (link.value.state !== "lost") {
      report("lost");
      // Make pages reload, which shows whether the controller is reachable.
      for (const listener of listeners) listener.gap();
    }
    failures += 1;
    await new Promise((resolve) => setTimeout(resolve, backoffMs(failures)));
  }
}

/** Forwards events until the connection ends. Returns the last sequence number. */
async function relay(
  body: ReadableStream<Uint8Array>,
  last: string | null,
  heard: () => void,
): Promise<string | null> {
  const parser = new SseParser();
  const reader = body.pipeThrough(new TextDecoderStream() as TransformStream<Uint8Array, string>).getReader();
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) break;
      heard();
      const messages = parser.push(value);
      last = messages.at(-1)?.id ?? last;
      const events = messages.map(({ data }) => JSON.parse(data) as Event);
      if (events.length > 0) for (const listener of listeners) listener.events(events);
    }
  } catch {
    // Disconnected: the next connection resumes after `last`.
  }
  return last;
}

function watchdog(bite: () => void): { reset: () => void; stop: () => void } {
  let timer = setTimeout(bite, SILENCE_MS);
  return {
    reset: () => {
      clearTimeout(timer);
      timer = setTimeout(bite, SILENCE_MS);
    },
    stop: () => clearTimeout(timer),
  };
}
