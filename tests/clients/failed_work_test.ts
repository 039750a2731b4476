// The history says that the work under a lock has failed, in all clients.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import type { Client } from "../../client/mod.ts";
import { runCommand } from "../support/daemon/command.ts";
import { eventually } from "../support/eventually.ts";
import { Relay } from "../support/faults/relay.ts";
import { CLIENTS } from "./clients.ts";
import type { Driver } from "./driver.ts";
import { TYPESCRIPT } from "./drivers/typescript.ts";
import { Stage } from "./stage.ts";

const FAILED = ["failed", "the holder's work ended with an error"];
const RELEASED = ["released", undefined];

/** Runs a block that fails, because its resource responds with an error, and then one that succeeds. */
async function runBlocks(driver: Driver): Promise<void> {
  const options = { hostname: "127.0.0.1", port: 0, onListen() {} };
  await using resource = Deno.serve(options, () => new Response("", { status: 500 }));
  await driver.send("increment", { name: "a", url: `http://127.0.0.1:${resource.addr.port}/` }).fails(
    "other",
  );
  await driver.send("repeat", { name: "a", count: 1 }).succeeds();
}

async function endingsOf(rival: Client) {
  await eventually("the name is free", async () => (await rival.who("a")).heldCount === 0);
  return (await rival.history({ name: "a" })).entries.map(({ outcome, why }) => [outcome, why]);
}

for (const client of CLIENTS) {
  const ignore = !client.isInstalled();

  Deno.test(`${client.name}: [P-217] the history shows that a block has failed`, { ignore }, async () => {
    await using stage = new Stage(client);
    const { driver, rival } = await stage.start();
    await runBlocks(driver);
    deepEqual(await endingsOf(rival), [FAILED, RELEASED]);
  });

  Deno.test(
    `${client.name}: [P-217] an earlier server releases a failed block's lock`,
    { ignore },
    async () => {
      await using stage = new Stage(client);
      const server = await stage.server();
      using relay = await Relay.open(server.tcpPort);
      relay.hideField("markFailed");
      await runBlocks(await stage.driver([{ tcpPort: relay.port, httpPort: relay.port }]));
      deepEqual(await endingsOf(stage.rival(server)), [RELEASED, RELEASED]);
      ok(relay.sent.includes("markFailed"));
    },
  );
}

Deno.test("CLI: [P-217] the history shows that a command has failed", async () => {
  await using stage = new Stage(TYPESCRIPT);
  const server = await stage.server();
  equal((await runCommand(server.url, ["lock", "a", "--", "sh", "-c", "exit 3"])).code, 3);
  equal((await runCommand(server.url, ["lock", "a", "--", "true"])).code, 0);
  deepEqual(await endingsOf(stage.rival(server)), [FAILED, RELEASED]);
  match((await runCommand(server.url, ["history", "a"])).output, /failed \(the holder's work ended/);
});
