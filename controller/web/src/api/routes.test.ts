import { expectTypeOf, test } from "vitest";

import type { change, read } from "./client";
import type { Item, Output } from "./routes";
import type { Host, Vm } from "./types";

// `npm run types` type-checks the calls below; no request is sent.
test("calls that violate the OpenAPI schema do not compile", () => {
  expectTypeOf<Output<"POST", "/vms">>().toEqualTypeOf<Vm>();
  expectTypeOf<Item<"/hosts">>().toExtend<Host>();
  expectTypeOf((get: typeof read, send: typeof change) => [
    // @ts-expect-error: no such route
    get("/machines"),
    // @ts-expect-error: the VM's name is missing
    get("/vms/{vm}"),
    // @ts-expect-error: no such parameter
    get("/vms", { query: { colour: "red" } }),
    // @ts-expect-error: no such method
    send("DELETE", "/cluster"),
    // @ts-expect-error: the body is missing
    send("POST", "/vms"),
    // @ts-expect-error: no such key
    send("POST", "/vms/{vm}/disks", { path: { vm: "a" }, body: { volume: "b", readonly: true } }),
    // @ts-expect-error: the route takes no body
    send("POST", "/vms/{vm}/start", { path: { vm: "a" }, body: {} }),
  ]).toBeFunction();
});
