/**
 * Fills a server with data, and checks that a backup has carried that data to another server.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Client, connect, type Job } from "../../../client/mod.ts";
import { runCommand } from "./command.ts";
import { startDaemonProcess, temporaryDirectory } from "./daemon.ts";

/** The last name is so long that a directory stores only its hash. */
const VALUES = { "moved/cursor": "42", "moved/größe": "two\nlines ✓", [`moved/${"é".repeat(200)}`]: "long" };
/** Its periods are a year long, so a test does not see the next one. */
const SCHEDULE = { schedule: "0 0 1 1 *", tz: "UTC" };
/** Centuries ahead of the clock, so that a target cannot get there without the backup. */
const HIGH_TOKEN = 2 ** 50;

/** Stores values, a job that has run and a paused job. Resolves to the jobs. */
export async function fillServer(client: Client): Promise<Job[]> {
  for (const [name, text] of Object.entries(VALUES)) {
    await client.request(name, (lock) => lock.setValue(text));
  }
  for (const name of ["moved/yearly", "moved/paused"]) await client.once(name, SCHEDULE, () => {});
  await client.pauseJob("moved/paused");
  return await client.jobs({ prefix: "moved/" });
}

/** Takes a lock that has no value, and resolves to its fencing token. */
export function nextToken(client: Client): Promise<number> {
  return client.request("moved/plain", ({ token }) => token);
}

/** Ends the pause of a recovery, and fails if there is none. */
export async function endPause(url: string): Promise<void> {
  await using client = await connect(url);
  ok(await client.administrator.resumeGrants(), "grants were paused");
}

/** Checks that a server has the data of {@link fillServer}, and issues tokens above `lastToken`. */
export async function checkRestored(client: Client, jobs: readonly Job[], lastToken: number): Promise<void> {
  ok(await nextToken(client) > lastToken, "the token of a name without a value has increased");
  for (const [name, text] of Object.entries(VALUES)) {
    await using lock = await client.acquire(name);
    deepEqual(lock.value, { text, valid: true });
    ok(lock.token > lastToken, `the token of ${name} has increased`);
  }
  deepEqual(await client.jobs({ prefix: "moved/" }), jobs);
  let runs = 0;
  await client.once("moved/yearly", SCHEDULE, () => runs++);
  equal(runs, 0, "the job does not run again in the same period");
}

/** A running server or cluster that has no values, jobs or held locks yet. */
export interface MoveTarget {
  /** Connected to the target, with the read and acquire permissions for `moved/*`. */
  readonly client: Client;
  /** Runs `distrilock ARGS…` against the target, with the admin permission and this user's files. */
  run(args: readonly string[]): Promise<{ readonly code: number; readonly errors?: string }>;
}

/**
 * Fills a new single server, backs it up, stops it and restores the backup into `target` with the CLI.
 * Checks the values, the jobs, and that tokens exceed one that was issued after the backup.
 */
export async function moveSingleServer(target: MoveTarget): Promise<void> {
  using directory = temporaryDirectory();
  const file = `${directory.path}/locks.backup`;
  const raised = await runCommand("", [
    "repair",
    `--tokens-above=${HIGH_TOKEN}`,
    "--directory",
    directory.path,
  ]);
  equal(raised.code, 0, raised.errors);

  await using source = new AsyncDisposableStack();
  const { url } = source.use(await startDaemonProcess({ directory: directory.path }));
  const client = source.use(await connect(url));
  const jobs = await fillServer(client);
  const saved = await runCommand(url, ["backup", file]);
  equal(saved.code, 0, saved.errors);
  const lastToken = await nextToken(client);
  await source.disposeAsync();

  const restored = await target.run(["restore", file, "--up-to-date"]);
  equal(restored.code, 0, restored.errors ?? "restore exits with 0");
  await checkRestored(target.client, jobs, lastToken);
}
