// The logged-in user. The session itself is a cookie that no script can read.

import { effect, signal } from "@preact/signals";

import { obstacle } from "../lib/roles";
import { change, read, refusals } from "./client";
import { type ApiError, errorOf } from "./errors";
import { startEvents, stopEvents } from "./events";
import { forgetAll } from "./live";
import type { Role, Session } from "./types";

export type SessionState =
  | { state: "asking"; error: ApiError | null }
  | { state: "out"; ended: boolean }
  | { state: "in"; session: Session };

export const session = signal<SessionState>({ state: "asking", error: null });

/** Finds out whether the browser still has a session. */
export async function resume(): Promise<void> {
  try {
    enter((await read("/session")).value);
  } catch (error) {
    const problem = errorOf(error);
    if (problem.status === 401) return;
    session.value = { state: "asking", error: problem };
    setTimeout(() => void resume(), 2000);
  }
}

export async function logIn(user: string, password: string): Promise<void> {
  // The user is waiting, so fail quickly instead of retrying for long.
  const options = { body: { user, password }, patienceMs: 4000 };
  enter(await change("POST", "/session", options));
}

/** Whether the controller has an OpenID Connect provider. False on error: passwords work regardless. */
export async function offersSingleSignOn(): Promise<boolean> {
  try {
    const answer = await fetch("/sso", { cache: "no-store" });
    return ((await answer.json()) as { enabled?: unknown }).enabled === true;
  } catch {
    return false;
  }
}

export async function logOut(): Promise<void> {
  await change("DELETE", "/session");
  leave(false);
}

/** Why the user is denied an action that needs `role` on a VM with `labels`; null if allowed. */
export function forbidden(role: Role, labels?: readonly string[]): string | null {
  const current = session.value;
  return obstacle(current.state === "in" ? current.session.roles : [], role, labels);
}

/** The denial message if the user has `role` for no VM; otherwise null. */
export function forbiddenForAllVms(role: Role): string | null {
  const current = session.value;
  const labels = current.state === "in" ? current.session.roles.flatMap(({ vms }) => vms ?? []) : [];
  return forbidden(role, labels);
}

/** Whether the user sees hosts and controllers, and not only VMs with certain labels. */
export function seesCluster(): boolean {
  return forbidden("viewer") === null;
}

/** The labels for which a label-scoped operator may create VMs and volumes. */
export function ownTeams(): string[] {
  const current = session.value;
  if (current.state !== "in" || forbidden("operator") === null) return [];
  return current.session.roles.filter(({ role }) => role === "operator").flatMap(({ vms }) => vms ?? []);
}

/** The default label for a new VM of a label-scoped operator. */
export function labelsOfNewVm(): string[] {
  return ownTeams().slice(0, 1);
}

function enter(found: Session): void {
  session.value = { state: "in", session: found };
  startEvents();
}

function leave(ended: boolean): void {
  stopEvents();
  forgetAll();
  session.value = { state: "out", ended };
}

// Any response may report that the session has expired.
let seen = refusals.value;
effect(() => {
  if (refusals.value === seen) return;
  seen = refusals.value;
  const current = session.peek();
  if (current.state !== "out") leave(current.state === "in");
});
