// WebLocks behaviour that the standard does not cover, or that differs in a distributed setting.
import { deepEqual, equal, ok, rejects, throws } from "node:assert/strict";
import { type Client, connect, LockLostError, WebLock, WebLocks } from "../../../client/mod.ts";
import { startDaemon, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { within } from "../../support/eventually.ts";
import { errorOf, hold, type Locks } from "../../support/web_locks/lock_case.ts";

/** Runs `body` with the clients of one daemon. */
async function withClients(body: (one: Client, two: Client) => Promise<void>): Promise<void> {
  await using daemon = await startDaemon();
  await using one = await connect(daemon.url, { name: "one" });
  await using two = await connect(daemon.webSocketUrl, { name: "two" });
  await within("the case ends", body(one, two));
}

function untyped(locks: WebLocks): Locks {
  return locks as unknown as Locks;
}

Deno.test("WebLock exposes the token, the signal and the underlying lock", () =>
  withClients(async (client) => {
    const locks = new WebLocks(client);
    const kept = await locks.request("a", (lock) => {
      ok(lock instanceof WebLock);
      equal(lock.token, lock.lock.token);
      equal(lock.signal, lock.lock.signal);
      equal(String(lock), "[object Lock]");
      return lock;
    });
    equal(kept.lock.held, false);
    equal(kept.signal.aborted, false);
    ok(await locks.request("a", ({ token }) => token) > kept.token);
    equal(String(locks), "[object LockManager]");
  }));

Deno.test("WebLocks.request passes on the reason, labels and lifetime options", () =>
  withClients(async (client, other) => {
    const options = { reason: "rebill", labels: { team: "a" }, ttl: 60_000, maxHold: 120_000 };
    const locks = new WebLocks(client);
    for (const way of [{}, { ifAvailable: true }, { steal: true }, { mode: "shared" as const }]) {
      await locks.request("a", { ...options, ...way }, async () => {
        const [party] = (await other.who("a")).held;
        equal(party?.reason, "rebill");
        deepEqual(party?.labels, { team: "a" });
        ok(party?.expires !== undefined);
      });
    }
  }));

Deno.test("WebLocks and other clients contend on names that are valid for both", () =>
  withClients(async (client, other) => {
    const locks = new WebLocks(client);
    await locks.request("invoice/42", async () => equal(await other.tryAcquire("invoice/42"), null));
    await locks.request("two words", async () => equal(await other.tryAcquire("two words"), null));
  }));

Deno.test("WebLocks.request refuses a name that is too long as a lock name", () =>
  withClients(async (client) => {
    const locks = new WebLocks(client);
    equal(await locks.request("x".repeat(1_024), ({ name }) => name.length), 1_024);
    equal(await locks.request("é".repeat(512), ({ name }) => name.length), 512);
    for (const name of ["x".repeat(1_025), "é".repeat(513)]) {
      await rejects(locks.request(name, () => {}), { name: "NotSupportedError" });
    }
  }));

Deno.test("WebLocks with a prefix sees and locks only names with that prefix", () =>
  withClients(async (client, other) => {
    const locks = new WebLocks(client, { prefix: "shop/" });
    await using elsewhere = await other.acquire("cart");
    await locks.request("cart", async ({ name, lock }) => {
      equal(name, "cart");
      equal(lock.name, "shop/cart");
      const { held } = await locks.query();
      deepEqual(held.map(({ name, lockName, clientId }) => [name, lockName, clientId]), [
        ["cart", "shop/cart", client.session],
      ]);
    });
    for (const prefix of ["a\n", "x".repeat(1_024)]) {
      throws(() => new WebLocks(client, { prefix }), TypeError, prefix);
    }
    equal(elsewhere.held, true);
  }));

Deno.test("WebLocks.query includes other clients' locks, with holder details", () =>
  withClients(async (client, other) => {
    const locks = new WebLocks(client);
    const modes = { CR: "shared", PR: "shared", CW: "exclusive", PW: "exclusive", EX: "exclusive" } as const;
    for (const mode of ["NL", ...Object.keys(modes)] as const) {
      await other.acquire(`m/${mode}~x`, { mode: mode as never, reason: mode });
    }
    const { held } = await locks.query();
    deepEqual(
      Object.fromEntries(held.map(({ name, mode, party }) => [name, `${mode} ${party.client?.name}`])),
      Object.fromEntries(Object.entries(modes).map(([mode, shown]) => [`m/${mode}~x`, `${shown} two`])),
    );
  }));

Deno.test("WebLocks.request rejects with AbortError on any loss, and includes the cause", async () => {
  await using daemon = await startDaemon();
  const client = await connect(daemon.url);
  const holder = await hold(untyped(new WebLocks(client)), "a");
  await client.close();
  const error = await errorOf(holder.result);
  ok(error instanceof DOMException && error.name === "AbortError");
  ok(error.cause instanceof LockLostError && error.cause.reason === "session");
  holder.release();
  await rejects(new WebLocks(client).request("a", () => {}), { code: "SESSION_GONE" });
});

Deno.test("WebLocks.request with steal breaks a holder that has not reconnected after a restart", async () => {
  await using first = await startDaemonProcess();
  await using away = await connect(first.url, { grace: 60_000 });
  await away.acquire("a");
  first.kill("SIGKILL");
  await using second = await startDaemon({ directory: first.directory });
  await using thief = await connect(second.url);
  equal(await new WebLocks(thief).request("a", { steal: true }, () => "mine"), "mine");
});

Deno.test("WebLocks is assignable to the type of navigator.locks", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/fits.ts`;
  const mod = new URL("../../../client/mod.ts", import.meta.url);
  Deno.writeTextFileSync(
    path,
    `/// <reference lib="dom" />
import { type Client, WebLocks } from "${mod}";
declare const client: Client;
const manager: LockManager = new WebLocks(client);
await manager.request("a", { ifAvailable: true }, (lock: Lock | null) => lock?.name);
`,
  );
  Deno.writeTextFileSync(
    `${directory.path}/deno.json`,
    JSON.stringify({
      compilerOptions: { lib: ["esnext", "dom", "deno.ns"], exactOptionalPropertyTypes: true },
    }),
  );
  const { success, stderr } = await new Deno.Command(Deno.execPath(), {
    args: ["check", "--quiet", "--config", `${directory.path}/deno.json`, path],
    env: { NO_COLOR: "1" },
  }).output();
  ok(success, new TextDecoder().decode(stderr));
});
