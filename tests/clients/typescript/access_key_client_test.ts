// The client with an access key: authentication, denied requests and revocation.
import { equal, match, ok, rejects } from "node:assert/strict";
import { AccessDeniedError, connect, ConnectionError, LockError } from "../../../client/mod.ts";
import { runCommand, startCommand } from "../../support/daemon/command.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { testAccessKey, writeAccessKeys } from "../../support/daemon/access_keys.ts";
import { withLimit } from "../../support/daemon/limits.ts";

Deno.test("[P-80] [P-84] a client locks with its access key, and reports denial and revocation", async () => {
  await using daemon = await startDaemon({
    accessKeys: { alice: "read,acquire:a/*", bob: "read,acquire:*" },
  });
  for (const url of [daemon.url, daemon.webSocketUrl]) {
    for (const accessKey of [undefined, testAccessKey("eve")]) {
      await rejects(connect(url, { accessKey }), (error) => {
        ok(error instanceof AccessDeniedError && !(error instanceof ConnectionError));
        equal(error.code, "UNAUTHENTICATED");
        ok(!error.message.includes(testAccessKey("eve")));
        return true;
      });
    }
    await using client = await connect(url, { accessKey: testAccessKey("alice"), reconnect: false });
    const lock = await client.acquire("a/1");
    await rejects(client.acquire("b/1"), (error) => error instanceof LockError && error.code === "DENIED");
    await rejects(client.who("b/1"), (error) => error instanceof LockError && error.code === "DENIED");
    const lost = new Promise<void>((resolve) => lock.signal.addEventListener("abort", () => resolve()));
    await daemon.replaceAccessKeys({ bob: "read,acquire:*" });
    await within("the client reports the loss", lost);
    await using other = await connect(url, { accessKey: testAccessKey("bob") });
    await (await other.acquire("a/1")).release();
    await daemon.replaceAccessKeys({ alice: "read,acquire:a/*", bob: "read,acquire:*" });
  }
});

Deno.test("a wrong, insufficient or revoked access key does not look like an outage", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/access-keys`;
  writeAccessKeys(path, { alice: "read,acquire:a/*", bob: "read,acquire:a/*" });
  const flags = ["--access-keys", path, withLimit("refusalPauseMs", 1)];
  await using daemon = await startDaemon({ flags });
  const open = (name: string) =>
    connect(daemon.url, { accessKey: testAccessKey(name), connectTimeout: "2s" });
  const denied = { name: "AccessDeniedError" };
  await rejects(open("eve"), denied);
  await using idle = await open("alice");
  await using holder = await open("bob");
  await holder.acquire("a/1");
  await rejects(idle.acquire("b"), denied);
  // Bob's subject gets another key, so his session stays resumable.
  writeAccessKeys(path, { rotated: "read,acquire:a/*" });
  Deno.writeTextFileSync(path, Deno.readTextFileSync(path).replace("rotated", "bob"));
  await daemon.daemon.reloads.get("access-keys")?.();
  const calls = [idle, holder].flatMap((client) => [
    client.acquire("a/2", { wait: "1s" }),
    client.who("a/2"),
  ]);
  await Promise.all(calls.map((call) => rejects(call, denied)));
});

Deno.test("commands report a rejected access key even if another daemon is down", async () => {
  using files = temporaryDirectory();
  await using daemon = await startDaemon({ accessKeys: { alice: "acquire:*" } });
  const keyFile = `${files.path}/deploy.key`;
  Deno.writeTextFileSync(keyFile, "DISTRILOCK_KEY=session.secret\n");
  const release = ["release", "--connect-timeout", "2s", "--key-file", keyFile];
  const lock = ["lock", "a", "--connect-timeout", "2s", "--", "true"];
  for (const args of [["ls"], lock, release]) {
    for (
      const servers of [`distrilock://127.0.0.1:1,${daemon.url}`, `${daemon.url},distrilock://127.0.0.1:1`]
    ) {
      const { code, errors } = await runCommand(servers, args);
      match(errors, /Authentication required: provide an access key/);
      equal(code, 77);
    }
  }
});

Deno.test("waiting commands report a rejected access key regardless of -E", async () => {
  using files = temporaryDirectory();
  const [path, keyFile] = [`${files.path}/access-keys`, `${files.path}/key`];
  writeAccessKeys(path, { alice: "read,acquire:*", bob: "read,acquire:*" });
  Deno.writeTextFileSync(keyFile, testAccessKey("alice"));
  await using daemon = await startDaemon({ flags: ["--access-keys", path, withLimit("refusalPauseMs", 1)] });
  await using holder = await connect(daemon.url, { accessKey: testAccessKey("bob") });
  await holder.acquire("a");
  const start = (...args: string[]) =>
    startCommand(daemon.url, [...args, "--access-key-file", keyFile, "--", "true"]);
  const untilWaiting = (count: number) =>
    eventually("the request is queued", async () => (await holder.who("a")).waitingCount === count);
  await using lead = start("lead", "a");
  await untilWaiting(1);
  await using lock = start("lock", "a", "-w", "5", "-E", "0", "-q");
  await untilWaiting(2);
  writeAccessKeys(path, { bob: "read,acquire:*" });
  await daemon.daemon.reloads.get("access-keys")?.();
  equal((await within("the command exits", lock.status)).code, 77);
  for (const command of [lock, lead]) {
    await eventually(
      "the CLI reports the unknown access key",
      () => /the access key is unknown/.test(command.errors),
    );
  }
});

Deno.test("[P-84] a client with a grace period keeps its lock when its subject gets another access key", async () => {
  using files = temporaryDirectory();
  const path = `${files.path}/access-keys`;
  const lineOf = (name: string) => {
    writeAccessKeys(path, { [name]: "acquire:*" });
    return Deno.readTextFileSync(path).replace(/^\S+/, "billing");
  };
  const [older, newer] = [lineOf("old"), lineOf("new")];
  Deno.writeTextFileSync(path, older + newer);
  await using daemon = await startDaemon({ flags: ["--access-keys", path] });
  let name = "old";
  const accessKey = () => Promise.resolve(testAccessKey(name));
  await using client = await connect(daemon.url, { accessKey, grace: 60_000 });
  const lock = await client.acquire("a");
  const status = client.status();
  name = "new";
  Deno.writeTextFileSync(path, newer);
  await daemon.daemon.reloads.get("access-keys")?.();
  equal((await within("the client reports the disconnect", status.next())).value?.type, "disconnected");
  equal((await within("the client reconnects", status.next())).value?.type, "connected");
  equal(await lock.verify(), true);
});

Deno.test("[P-84] a client reconnects with the new access key after rotation", async () => {
  await using daemon = await startDaemon({ accessKeys: { old: "acquire:*" } });
  let name = "old";
  await using client = await connect(daemon.url, { accessKey: () => Promise.resolve(testAccessKey(name)) });
  const lock = await client.acquire("a");
  const status = client.status();
  await daemon.replaceAccessKeys({ new: "acquire:*" });
  equal((await within("the client reports the disconnect", status.next())).value?.type, "disconnected");
  const refused = (await within("the client reports its rejected key", status.next())).value;
  ok(refused?.type === "retrying" && refused.error.code === "UNAUTHENTICATED");
  ok(lock.signal.aborted);
  name = "new";
  ok((await within("the lock is granted again", client.acquire("a"))).token > lock.token);
});
