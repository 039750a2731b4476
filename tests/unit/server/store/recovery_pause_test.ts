// How long a recovery pauses which names, with real daemons in this process.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { connect, type RecoveryStatus } from "../../../../client/mod.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";
import { Replay } from "../../../../server/store/journal/replay.ts";
import { lastRecoveryOf, Recovery, requestRecovery } from "../../../../server/store/recovery.ts";
import { type DaemonFixture, startDaemon, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { connectRaw } from "../../../support/daemon/raw_peer.ts";
import { declareRollback } from "../../../support/daemon/recovery.ts";
import { eventually } from "../../../support/eventually.ts";

const DAILY = { every: 86_400_000 };
const ONCE = { grace: 600_000, jobsOnly: true };

/** A directory whose daemon has a clock that the test can advance. */
class Server implements AsyncDisposable {
  readonly #directory = temporaryDirectory();
  #daemon: DaemonFixture | undefined;
  #skippedMs = 0;

  get daemon(): DaemonFixture {
    return this.#daemon!;
  }

  async restart(flags: readonly string[] = []): Promise<void> {
    await this.#daemon?.[Symbol.asyncDispose]();
    const clock = {
      now: () => SYSTEM_CLOCK.now() + this.#skippedMs,
      wallMs: () => SYSTEM_CLOCK.wallMs() + this.#skippedMs,
    };
    // The health checks make the daemon look at its clock.
    const options = { clock, flags, healthIntervalMs: 10, requires: "one server" } as const;
    this.#daemon = await startDaemon({ ...options, directory: this.#directory.path });
  }

  /** Applies the recovery rule, and resolves to the output of `repair`. */
  async recover(flags: readonly string[] = [], repairFlags: readonly string[] = []): Promise<string> {
    await this.daemon[Symbol.asyncDispose]();
    this.#daemon = undefined;
    const output = await declareRollback(this.#directory.path, repairFlags);
    await this.restart(flags);
    return output;
  }

  /** Leaves a detached session that holds the job's lock "daily". */
  async startRun(hello: object, { hasStarted = true } = {}): Promise<void> {
    await this.restart();
    await using peer = await connectRaw(this.daemon, "tcp", { hello: false });
    await peer.request({ id: 1, op: "hello", version: 1, ...hello });
    ok((await peer.request({ id: 2, op: "acquire", name: "daily", kind: "job" })).ok);
    if (hasStarted) ok((await peer.request({ id: 3, op: "startJob", lock: 2, ...DAILY })).run);
  }

  async status(): Promise<RecoveryStatus> {
    await using client = await connect(this.daemon.url, { grace: 0 });
    return (await client.administrator.status()).recovery!;
  }

  /** Resolves to "granted", or to the code of the error. */
  async try(fields: object): Promise<string> {
    await using peer = await connectRaw(this.daemon, "tcp");
    return (await peer.request({ id: 2, op: "acquire", wait: 0, ...fields })).error?.code ?? "granted";
  }

  async passUntilGranted(ms: number, name: string): Promise<void> {
    this.#skippedMs += ms;
    await eventually(`${name} is granted`, async () => await this.try({ name }) === "granted");
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#daemon?.[Symbol.asyncDispose]();
    this.#directory[Symbol.dispose]();
  }
}

async function expectJobsPaused(server: Server): Promise<void> {
  equal(await server.try({ name: "plain" }), "granted");
  for (const fields of [{ name: "daily" }, { names: ["plain", "daily"] }, { name: "lost", kind: "job" }]) {
    equal(await server.try(fields), "STORE_UNAVAILABLE", JSON.stringify(fields));
  }
}

Deno.test("[P-199] the grace period of a job pauses only jobs and their names", async () => {
  await using server = new Server();
  await server.startRun(ONCE);
  match(await server.recover(), /grants pause for 60 s, and jobs for 600 s/);
  equal(await server.try({ name: "plain" }), "STORE_UNAVAILABLE");

  await server.passUntilGranted(60_000, "plain");
  await expectJobsPaused(server);
  const { resumesIn, jobsResumeIn } = await server.status();
  deepEqual([resumesIn, Math.round(jobsResumeIn! / 60_000)], [0, 9]);
  {
    await using peer = await connectRaw(server.daemon, "tcp");
    ok((await peer.request({ id: 2, op: "acquire", name: "lost" })).ok);
    match(
      (await peer.request({ id: 3, op: "startJob", lock: 2, ...DAILY })).error.message,
      /paused for jobs/,
    );
    match((await peer.request({ id: 4, op: "removeJob", name: "daily" })).error.message, /paused for jobs/);
    equal((await peer.request({ id: 5, op: "who", name: "plain" })).heldCount, 0);
  }

  await server.passUntilGranted(500_000, "plain");
  await expectJobsPaused(server);
  await server.passUntilGranted(40_000, "daily");
  equal((await server.status()).jobsResumeIn, undefined);
});

Deno.test("[P-199] the pause of jobs survives a restart and a second recovery, until an operator ends it", async () => {
  await using server = new Server();
  await server.startRun(ONCE);
  await server.recover();
  await server.passUntilGranted(60_000, "plain");
  await server.restart();
  await expectJobsPaused(server);
  await server.recover();
  await server.passUntilGranted(60_000, "plain");
  await expectJobsPaused(server);

  await using client = await connect(server.daemon.url);
  await rejects(client.who("daily"), { code: "STORE_UNAVAILABLE" });
  const waiter = client.acquire("daily");
  ok(await client.administrator.resumeGrants());
  await waiter;
});

for (
  const [what, hello, hasStarted] of [
    ["may have taken other locks", { grace: ONCE.grace }, true],
    ["holds a job that has no record yet", ONCE, false],
  ] as const
) {
  Deno.test(`[P-199] a session that ${what} pauses every name for its grace period`, async () => {
    await using server = new Server();
    await server.startRun(hello, { hasStarted });
    await server.recover();
    ok((await server.status()).resumesIn > 590_000);
  });
}

Deno.test("[P-199] a session for jobs cannot take other locks, even after a restart", async () => {
  await using server = new Server();
  await server.restart();
  await using first = await connectRaw(server.daemon, "tcp", { hello: false });
  const { session, secret } = await first.request({ id: 1, op: "hello", version: 1, ...ONCE });
  equal((await first.request({ id: 2, op: "acquire", name: "a" })).error.code, "BAD_REQUEST");
  await server.restart();
  await using second = await connectRaw(server.daemon, "tcp", { hello: false });
  ok((await second.request({ id: 3, op: "hello", version: 1, resume: { session, secret } })).resumed);
  equal((await second.request({ id: 4, op: "acquire", name: "a" })).error.code, "BAD_REQUEST");
});

Deno.test("[P-154] the pause covers the default grace period, even if no known session has it", async () => {
  await using server = new Server();
  await server.restart();
  await server.recover(["--default-grace=5m"]);
  ok((await server.status()).resumesIn > 290_000);
  match(await server.recover([], ["--default-grace=7m"]), /grants pause for 420 s/);
});

Deno.test("[P-154] the default grace period does not prolong the pause after a power failure", () => {
  const replay = new Replay();
  requestRecovery(replay, { cause: "power", pauseMs: 5_000 });
  const recovery = new Recovery({
    saved: new Map([["last", lastRecoveryOf(replay)!]]),
    clock: { now: () => 0, wallMs: () => 0 },
    timers: new Timers(),
    defaultGraceMs: 120_000,
    apply() {},
    onResume() {},
  });
  recovery.start(() => {});
  equal(recovery.status!.resumesIn, 5_000);
});
