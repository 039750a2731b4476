// The lock files of a local directory, as an external program that uses `fcntl` sees them.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { existsSync } from "node:fs";
import { type Client, connect, type Lease, type Lock, LockLostError } from "../../../client/mod.ts";
import { LOCK_WRITE } from "../../../ffi/file_calls.ts";
import { Libc } from "../../../ffi/libc.ts";
import { DAEMON_LOCK_BYTES, IDLE_TIDIES } from "../../../server/store/directory/lock_files/kernel_locks.ts";
import { TIDY_MS } from "../../../server/store/directory/lock_files/lock_files.ts";
import {
  type DaemonProcess,
  startDaemonProcess,
  startFillableDaemon,
  temporaryDirectory,
} from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { ForeignLocker, hasPython } from "../../support/faults/foreign_locker.ts";
import { lockedFiles } from "../../support/daemon/kernel_locks.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";

const GRACE_MS = 30_000;
const NOBODY = 65_534;

/** A directory and the processes that use it. Disposal stops them. */
class Fixture implements AsyncDisposable {
  readonly #resources = new AsyncDisposableStack();
  readonly directory = this.#resources.use(temporaryDirectory()).path;

  async start(flags: readonly string[] = [], through: readonly string[] = []): Promise<DaemonProcess> {
    return this.#resources.use(await startDaemonProcess({ directory: this.directory, flags, through }));
  }

  /** Starts a daemon at the address of one that has exited, so that its clients reconnect. */
  restart({ tcpPort }: DaemonProcess): Promise<DaemonProcess> {
    return this.start([`--address=127.0.0.1:${tcpPort}`]);
  }

  async connect(...daemons: DaemonProcess[]): Promise<Client> {
    return this.#resources.use(await connect(daemons.map(({ url }) => url), { grace: GRACE_MS }));
  }

  /** Starts an external program that has opened a name's file. */
  async program(name: string): Promise<ForeignLocker> {
    return this.#resources.use(await ForeignLocker.open(this.pathOf(name)));
  }

  pathOf(name: string): string {
    return `${this.directory}/${name}.lck`;
  }

  /** Lists the directory, apart from the daemons' private subdirectory. */
  files(): string[] {
    const names = [...Deno.readDirSync(this.directory)].map(({ name }) => name);
    return names.filter((name) => name !== ".distrilock").sort();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#resources.disposeAsync();
  }
}

function test(name: string, body: (fixture: Fixture) => Promise<void>, { ignore = false } = {}): void {
  Deno.test(name, { ignore: ignore || !hasPython() }, async () => {
    await using fixture = new Fixture();
    await body(fixture);
  });
}

/** Returns the strongest lock that the program can take at the moment, and leaves the file unlocked. */
async function availableTo(program: ForeignLocker): Promise<"exclusive" | "shared" | "none"> {
  for (const kind of ["exclusive", "shared"] as const) {
    if (await program.lock(kind) === "busy") continue;
    await program.lock("none");
    return kind;
  }
  return "none";
}

async function stop(daemon: DaemonProcess, signal: Deno.Signal): Promise<void> {
  daemon.kill(signal);
  await daemon.status;
}

function untilWaiting(client: Client, name: string): Promise<boolean> {
  return eventually(`${name} has a waiter`, async () => (await client.who(name)).waitingCount === 1);
}

async function lossOf({ signal }: Lock): Promise<LockLostError> {
  await eventually("the holder is notified", () => signal.aborted);
  ok(signal.reason instanceof LockLostError);
  return signal.reason;
}

test("[I-1] a reader excludes a program's write lock, and a writer excludes all its locks", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  const program = await fixture.program("a");
  const expected = { NL: "exclusive", CR: "shared", PR: "shared", CW: "none", PW: "none", EX: "none" };
  for (const mode of ["NL", "CR", "PR", "CW", "PW", "EX"] as const) {
    const lock = await client.acquire("a", { mode });
    equal(await availableTo(program), expected[mode], `beside ${mode}`);
    await lock.release();
    equal(await availableTo(program), "exclusive", `after ${mode}`);
  }
});

test("[I-1] [P-40] a program's lock excludes the conflicting modes, and who reports it", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  const program = await fixture.program("a");
  const cases = [
    { kind: "shared", external: "PR", allowed: ["NL", "CR", "PR"] },
    { kind: "exclusive", external: "EX", allowed: ["NL"] },
  ] as const;
  for (const { kind, external, allowed } of cases) {
    equal(await program.lock(kind), "locked");
    const granted = [];
    for (const mode of ["NL", "CR", "PR", "CW", "PW", "EX"] as const) {
      await using lock = await client.tryAcquire("a", { mode });
      if (lock) granted.push(mode);
    }
    deepEqual(granted, allowed);
    const report = await client.who("a");
    equal(report.external, external);
  }
});

test("a name that passes from a writer to a reader admits a program's read lock at once", async (fixture) => {
  const daemon = await fixture.start();
  const writer = await fixture.connect(daemon);
  const reader = await fixture.connect(daemon);
  const program = await fixture.program("a");
  for (let round = 0; round < 3; round++) {
    const writing = await writer.acquire("a");
    const reading = reader.acquire("a", { mode: "PR" });
    await untilWaiting(writer, "a");
    await writing.release();
    await using _lock = await reading;
    equal(await availableTo(program), "shared");
  }
});

test("[I-15] a waiter is granted as soon as a program's lock allows its mode", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  const program = await fixture.program("a");
  await program.lock("exclusive");

  const reading = client.acquire("a", { mode: "PR" });
  await untilWaiting(client, "a");
  await program.lock("shared");
  const reader = await within("the reader is granted", reading);
  await reader.release();

  const writing = client.acquire("a");
  await untilWaiting(client, "a");
  await program.kill();
  await within("the writer is granted", writing);
});

test("a conversion changes the kernel lock, and waits for a program without losing the lock", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  const program = await fixture.program("a");
  const lock = await client.acquire("a", { mode: "PR" });
  await program.lock("shared");
  await rejects(lock.convert("EX", { wait: 0 }), { code: "BUSY" });
  equal(await program.lock("exclusive"), "busy");

  const converting = lock.convert("EX");
  await client.who("a");
  await program.lock("none");
  await within("the conversion is granted", converting);
  equal(await availableTo(program), "none");

  await lock.convert("PR");
  equal(await availableTo(program), "shared");
  await lock.convert("NL");
  equal(await availableTo(program), "exclusive");
});

test("the kernel lock covers the strongest remaining holder", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  const program = await fixture.program("a");
  const writer = await client.acquire("a", { mode: "PW" });
  const firstReader = await client.acquire("a", { mode: "CR" });
  const lastReader = await client.acquire("a", { mode: "CR" });
  await firstReader.release();
  equal(await availableTo(program), "none");
  await writer.release();
  equal(await availableTo(program), "shared");
  await lastReader.release();
  equal(await availableTo(program), "exclusive");
});

test("a request for several names leaves no kernel lock if a program holds one of them", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  const program = await fixture.program("b");
  await program.lock("exclusive");
  equal(await client.tryAcquire(["a", "b"]), null);
  deepEqual(lockedFiles(fixture.directory), ["b.lck"]);
});

test("only plain names have a file, also after a restart", async (fixture) => {
  const daemon = await fixture.start();
  const client = await fixture.connect(daemon);
  const longestPlainName = "x".repeat(251);
  for (const name of ["order/1", "a b", "é", longestPlainName, `${longestPlainName}x`]) {
    await client.lease(name, { ttl: "1h" });
  }
  deepEqual(fixture.files(), [`${longestPlainName}.lck`]);

  await stop(daemon, "SIGKILL");
  await fixture.restart(daemon);
  deepEqual(fixture.files(), [`${longestPlainName}.lck`]);
});

test("--no-lock-files creates no file, and ignores programs", async (fixture) => {
  const client = await fixture.connect(await fixture.start(["--no-lock-files"]));
  const program = await fixture.program("a");
  await program.lock("exclusive");
  ok(await client.tryAcquire(["a", "b"]));
  deepEqual(fixture.files(), ["a.lck"]);
});

for (const signal of ["SIGKILL", "SIGTERM"] as const) {
  test(`[I-1] [I-18] after ${signal}, the next daemon locks the files of held names again`, async (fixture) => {
    const active = await fixture.start();
    const standby = await fixture.start();
    const client = await fixture.connect(active, standby);
    const writer = await client.acquire("written");
    const lease = await client.lease("read", { mode: "PR", ttl: "1h" });
    const ofWritten = await fixture.program("written");
    const ofRead = await fixture.program("read");

    await stop(active, signal);
    // A verify would lock the file itself, so wait with a request for another name.
    const observer = await fixture.connect(standby);
    await observer.who("other");
    equal(await availableTo(ofWritten), "none");
    equal(await availableTo(ofRead), "shared");

    await writer.release();
    await lease.release();
    deepEqual(lockedFiles(fixture.directory), []);
  });
}

test("a program that takes a file between two daemons revokes only the holders that it conflicts with", async (fixture) => {
  const daemon = await fixture.start();
  const client = await fixture.connect(daemon);
  const writer = await client.acquire("written");
  const reader = await client.acquire("read", { mode: "PR" });
  const ofWritten = await fixture.program("written");
  const ofRead = await fixture.program("read");

  await stop(daemon, "SIGKILL");
  equal(await ofWritten.lock("shared"), "locked");
  equal(await ofRead.lock("shared"), "locked");
  await fixture.restart(daemon);

  const loss = await lossOf(writer);
  equal(loss.reason, "store");
  ok(await reader.verify());
  equal(await client.tryAcquire("written"), null);
  await ofWritten.lock("none");
  const next = await within("the name is granted again", client.acquire("written"));
  ok(next.token > writer.token);
});

test("[I-6] a previous daemon's kernel lock revokes no holder, and is replaced once it ends", async (fixture) => {
  const daemon = await fixture.start();
  const client = await fixture.connect(daemon);
  const lock = await client.acquire("a");
  await stop(daemon, "SIGKILL");
  // The kernel can release a dying daemon's owner file before its lock files.
  using libc = Libc.open();
  const fd = libc.open(fixture.pathOf("a"), "existing");
  equal(libc.tryLock(fd, LOCK_WRITE, 0, DAEMON_LOCK_BYTES), 0);

  await fixture.restart(daemon);
  ok(await lock.verify());
  libc.close(fd);
  await eventually("the file is locked again", () => lockedFiles(fixture.directory).includes("a.lck"));
  ok(await lock.verify());
});

test("while the journal cannot be written, neither a request nor a break changes a kernel lock", async (fixture) => {
  await using daemon = await startFillableDaemon({ directory: fixture.directory });
  const rest = new RestPeer(daemon);
  const { token } = await rest.acquire({ name: "held" });
  const before = lockedFiles(fixture.directory);
  daemon.setDiskFull(true);
  // Only the first request's own write reveals the failure.
  await rest.request("POST /v1/locks", { body: { name: "first/request" } });

  const refused = await rest.request("POST /v1/locks", { body: { name: "a" } });
  equal(refused.status, 503);
  const broken = await rest.request("POST /v1/break", { body: { name: "held", token, reason: "test" } });
  equal(broken.status, 503);
  deepEqual(lockedFiles(fixture.directory), before);
});

test("a running daemon deletes the file of a name that is no longer used", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  await client.request("a", () => {});
  deepEqual(fixture.files(), ["a.lck"]);
  await eventually("the file is deleted", () => fixture.files().length === 0, 3 * IDLE_TIDIES * TIDY_MS);
});

test("[I-1] a held name's deleted file is created and locked again", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  await client.lease("a", { ttl: "1h" });
  Deno.removeSync(fixture.pathOf("a"));
  await eventually("the file is locked again", () => lockedFiles(fixture.directory).includes("a.lck"));
  equal(await client.tryAcquire("a"), null);
});

test("[I-1] a program that replaces a released name's file excludes the next request", async (fixture) => {
  const client = await fixture.connect(await fixture.start());
  await client.request("a", () => {});
  Deno.removeSync(fixture.pathOf("a"));
  const program = await fixture.program("a");
  await program.lock("exclusive");
  equal(await client.tryAcquire("a"), null);
});

test("the files that a crash leaves are swept, unless they are held, locked or written to", async (fixture) => {
  const daemon = await fixture.start();
  const client = await fixture.connect(daemon);
  await client.lease("held", { ttl: "1h" });
  await client.request(["leftover", "locked", "written"], () => {});
  await stop(daemon, "SIGKILL");
  ok(existsSync(fixture.pathOf("leftover")));
  const program = await fixture.program("locked");
  await program.lock("shared");
  Deno.writeTextFileSync(fixture.pathOf("written"), "4711\n");
  Deno.writeTextFileSync(fixture.pathOf("foreign"), "");

  await fixture.restart(daemon);
  await eventually("the leftover is deleted", () => !existsSync(fixture.pathOf("leftover")));
  // The sweep is synchronous, so it has finished once the daemon responds.
  await client.who("held");
  deepEqual(fixture.files(), ["foreign.lck", "held.lck", "locked.lck", "written.lck"]);
});

for (
  const { flags, remaining } of [
    { flags: [], remaining: ["foreign.lck"] },
    { flags: ["--keep-lock-files"], remaining: ["foreign.lck", "own.lck"] },
  ]
) {
  test(`a daemon that has used a program's file and its own leaves ${remaining.join(" and ")}`, async (fixture) => {
    Deno.writeTextFileSync(fixture.pathOf("foreign"), "");
    const daemon = await fixture.start(flags);
    const client = await fixture.connect(daemon);
    await client.request(["foreign", "own"], () => {});
    await client.close();
    await stop(daemon, "SIGTERM");
    deepEqual(fixture.files(), remaining);
  });
}

test("[P-91] [I-23] plain names beyond the descriptor limit get LIMIT, and starve neither other names nor a restore", async (fixture) => {
  const withOpenFiles = (count: number) => ["prlimit", `--nofile=${count}`];
  const first = await fixture.start([], withOpenFiles(2_048));
  const producer = await fixture.connect(first);
  const leases: Lease[] = [];
  await rejects(async () => {
    while (leases.length < 2_048) leases.push(await producer.lease(`job-${leases.length}`, { ttl: "1h" }));
  }, { code: "LIMIT", message: /--no-lock-files/ });
  await producer.lease("job/other", { ttl: "1h" });
  await producer.close();

  // With half the descriptors, the next daemon cannot open the files of all the names that it restores.
  await stop(first, "SIGKILL");
  const second = await fixture.start([], withOpenFiles(1_024));
  const worker = await fixture.connect(second);
  const { counts } = await worker.administrator.status();
  equal(counts.locks, leases.length + 1);
  ok(lockedFiles(fixture.directory).length < leases.length);
  const readiness = await fetch(`http://127.0.0.1:${second.httpPort}/readyz?verbose`);
  match(await readiness.text(), /held names lack their lock files/);
  equal(await worker.tryAcquire(`job-${leases.length - 1}`), null);
  ok(await worker.tryAcquire("job/new"));

  const keptCount = 10;
  for (const { name, key } of leases.slice(0, -keptCount)) await worker.releaseLease(name, key, undefined);
  await eventually(
    "the remaining names have their files",
    () => lockedFiles(fixture.directory).length === keptCount,
  );
  ok(await worker.tryAcquire("job-new"));
});

test("the files in a directory that is shared with a group belong to that group", async (fixture) => {
  Deno.chownSync(fixture.directory, 0, NOBODY);
  // Without the setgid bit, the kernel gives new files the daemon's own group.
  Deno.chmodSync(fixture.directory, 0o770);
  const client = await fixture.connect(await fixture.start());
  await client.acquire("a");
  await client.history({ name: "a" });
  const privateFiles = ["active", "history.db", "history.db.lock", "journal", "owner", "settings", "tokens"]
    .map((name) => `.distrilock/${name}`);
  for (const file of ["a.lck", ".distrilock", ...privateFiles]) {
    const { gid, mode } = Deno.statSync(`${fixture.directory}/${file}`);
    equal(gid, NOBODY, file);
    equal(mode! & 0o066, 0o060, `only the group may read and write ${file}`);
  }
}, { ignore: Deno.uid() !== 0 });
