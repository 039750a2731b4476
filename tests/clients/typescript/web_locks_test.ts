// Runs the same Web Locks cases against the runtime's navigator.locks, as a reference, and against a daemon.
import { connect, WebLocks } from "../../../client/mod.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { ARGUMENT_CASES } from "../../support/web_locks/argument_cases.ts";
import { ENDING_CASES } from "../../support/web_locks/ending_cases.ts";
import { HOLDING_CASES } from "../../support/web_locks/holding_cases.ts";
import type { Locks } from "../../support/web_locks/lock_case.ts";
import { CLIENTS_CASES, QUERY_CASES } from "../../support/web_locks/query_cases.ts";

const { locks: own } = navigator as unknown as { readonly locks?: Locks };

for (
  const { title, run, runtimeDeviation } of [
    ...ARGUMENT_CASES,
    ...HOLDING_CASES,
    ...ENDING_CASES,
    ...QUERY_CASES,
  ]
) {
  if (runtimeDeviation === undefined) {
    Deno.test(`navigator.locks of the runtime: ${title}`, { ignore: own === undefined }, async () => {
      await within("the case ends", run(own!, crypto.randomUUID()));
    });
  }

  for (const transport of ["url", "webSocketUrl"] as const) {
    Deno.test(`WebLocks over ${transport === "url" ? "TCP" : "WebSocket"}: ${title}`, async () => {
      await using daemon = await startDaemon();
      await using client = await connect(daemon[transport]);
      await within("the case ends", run(new WebLocks(client) as unknown as Locks, "case"));
    });
  }
}

for (const { title, run } of CLIENTS_CASES) {
  Deno.test(`WebLocks of several clients: ${title}`, async () => {
    await using daemon = await startDaemon();
    await using one = await connect(daemon.url);
    await using two = await connect(daemon.webSocketUrl);
    await using three = await connect(daemon.url);
    const [a, b, c] = [one, two, three].map((client) => new WebLocks(client) as unknown as Locks);
    await within("the case ends", run([a!, b!, c!], "case"));
  });
}
