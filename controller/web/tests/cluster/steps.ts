// Steps that the tests with real guests share.

import { expect, type Page, test } from "@playwright/test";

import type { Vm } from "../../src/api/types";
import { call } from "./session";

/** Fails each test of the file in which a page throws or violates the content security policy. */
export function failOnPageErrors(): void {
  const complaints: string[] = [];

  test.beforeEach(({ context }) => {
    context.on("weberror", (error) => complaints.push(error.error().message));
    context.on("console", (message) => {
      if (message.text().includes("Content Security Policy")) complaints.push(message.text());
    });
  });

  test.afterEach(() => expect(complaints.splice(0)).toEqual([]));
}

/** Waits until the VM is running and not migrating, and returns its host. */
export async function hostOf(page: Page, name: string): Promise<string> {
  const read = () => call<Vm>(page, `GET /vms/${name}`);
  await expect.poll(read).toMatchObject({ state: "running", migration: null });
  return (await read()).placement.host ?? "";
}

export const terminal = (page: Page) => page.locator(".xterm-rows");

export async function ping(page: Page, word: string): Promise<void> {
  await expect(terminal(page)).toContainText("probe t=");
  await page.keyboard.type(`ping ${word}\n`);
  await expect(terminal(page)).toContainText(`probe pong ${word}`);
}
