// Daemon processes with the standalone store, and `raise-tokens`.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { openDirectory } from "../../server/embedded.ts";
import { runCommand } from "../support/command.ts";
import { startDaemonProcess, temporaryDirectory, WITHOUT_FFI } from "../support/daemon.ts";

Deno.test("[smoke:standalone] [I-1] [I-2] standalone and directory stores exclude each other, and pass on values and token order after kill -9", async () => {
  using directory = temporaryDirectory();
  let token = 0;
  for (const store of ["standalone", "directory", "standalone"]) {
    const standalone = store === "standalone";
    await using daemon = await startDaemonProcess(directory.path, [], {}, standalone ? WITHOUT_FFI : []);
    equal(daemon.log.find(({ event }) => event === "daemon.ready")?.store, store);
    await rejects(openDirectory(directory.path, { standalone: true }), /another server is using it/);
    if (standalone) await rejects(openDirectory(directory.path), /a standalone server is using it/);
    await using client = await connect(daemon.url);
    await using lock = await client.acquire("a");
    ok(lock.token > token);
    equal(lock.value?.text, token === 0 ? undefined : `${token}`);
    token = lock.token;
    await lock.setValue(`${token}`);
  }
});

Deno.test("100,000 names leave five files, apart from the history", async () => {
  using directory = temporaryDirectory();
  await using daemon = await startDaemonProcess(
    directory.path,
    ["--standalone", "--history-size=off"],
    {},
    WITHOUT_FFI,
  );
  await using client = await connect(daemon.url, { grace: 30_000 });
  for (let batch = 0; batch < 100; batch++) {
    const locks = await Promise.all(
      Array.from({ length: 1_000 }, (_, n) => client.acquire(`order/${batch}/${n}`)),
    );
    await Promise.all(locks.map((lock) => lock.release()));
  }
  daemon.kill("SIGTERM");
  equal((await daemon.status).code, 0);
  const namesIn = (path: string) => [...Deno.readDirSync(path)].map(({ name }) => name).sort();
  deepEqual(namesIn(directory.path), [".distrilock"]);
  deepEqual(namesIn(`${directory.path}/.distrilock`), ["ledger", "owner", "secret", "sessions", "values"]);
});

Deno.test("[I-2] raise-tokens raises the tokens of both stores, never lowers them, and needs a stopped server", async () => {
  using directory = temporaryDirectory();
  const raise = (token: number) =>
    runCommand("", ["raise-tokens", `${token}`, "--directory", directory.path]);
  equal((await raise(1.5)).code, 64);
  for (const [standalone, floor] of [[false, 1e15], [true, 2e15]] as const) {
    for (const token of [floor, 1]) equal((await raise(token)).code, 0);
    await using client = await openDirectory(directory.path, { standalone });
    ok((await client.acquire("a", { mode: "CR" })).token > floor);
    match((await raise(3e15)).errors, /another server is using it/);
  }
});

Deno.test("doctor --standalone passes on a new directory, and reports a corrupt ledger", async () => {
  using directory = temporaryDirectory();
  const doctor = () => runCommand("", ["doctor", "--standalone", "--directory", directory.path]);
  equal((await doctor()).code, 0);
  deepEqual([...Deno.readDirSync(directory.path)], []);
  Deno.mkdirSync(`${directory.path}/.distrilock`);
  Deno.writeTextFileSync(`${directory.path}/.distrilock/ledger`, "damaged");
  const { code, output } = await doctor();
  equal(code, 1);
  match(output, /corrupt/);
});
