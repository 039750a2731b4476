/**
 * Races other processes to acquire, release and delete a few lock files. Each holder proves exclusivity by
 * creating a file that must not exist, and appends its token to a log. Arguments: directory, racer name,
 * rounds. Exits with status 1 if mutual exclusion is violated.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { Libc } from "../../ffi/libc.ts";
import type { Effect, SessionId } from "../../server/lock/commands.ts";
import { DirectoryStore } from "../../server/store/directory/directory_store.ts";
import { CLEANUP_INTERVAL_MS } from "../../server/store/directory/local_arbiter.ts";

const [directory = "", racer = "", rounds = "0"] = Deno.args;
const NAMES = ["a", "b"];
const SESSION = "s" as SessionId;

using libc = Libc.open();
const effects: Effect[] = [];
/** Advanced after each release to trigger the cleanup of idle files. */
let jumpedMs = 0;
const now = () => performance.now() + jumpedMs;
const most = 1_000_000;
const timers = new Timers();
const store = DirectoryStore.local({
  timers,
  calls: libc,
  libc,
  directory,
  effects: (effect) => effects.push(effect),
  clock: { now, wallMs: () => Date.now() },
  limits: {
    locksPerSessionMax: most,
    waitersPerSessionMax: most,
    queueLengthMax: most,
    lockFilesMax: 10,
    idleFilesMax: 0,
  },
  keepFiles: false,
  daemon: "racer",
});
store.openSession(SESSION, undefined);

let failed = false;
let request = 0;
for (let held = 0; held < Number(rounds);) {
  const name = NAMES[held % NAMES.length] as string;
  const token = take(name, held % 3 === 0 ? Infinity : 0);
  if (token === undefined) continue;
  held++;
  prove(name, token);
  store.release({ session: SESSION, request, lock: request }, now());
  jumpedMs += CLEANUP_INTERVAL_MS;
  timers.run(now());
}
store.close();
if (failed) Deno.exit(1);

/** Acquires, waiting for the other racers if `waitMs` says so; undefined when the lock is busy. */
function take(name: string, waitMs: number): number | undefined {
  effects.length = 0;
  const requested = {
    session: SESSION,
    request: ++request,
    names: [name],
    mode: "EX",
    waitMs,
  } as const;
  store.acquire(requested, now());
  while (effects.length === 0) timers.run(now());
  const [response] = effects;
  if (response?.type === "granted") return response.fenced[0].token;
  if (response?.type !== "refused" || response.code !== "BUSY") {
    report(`${name}: ${JSON.stringify(response)}`);
  }
  return undefined;
}

function prove(name: string, token: number): void {
  const marker = `${directory}/.distrilock/holder-${name}`;
  try {
    Deno.writeTextFileSync(marker, racer, { createNew: true });
  } catch (error) {
    if (!(error instanceof Deno.errors.AlreadyExists)) throw error;
    return report(`${name}: held by two at once`);
  }
  Deno.writeTextFileSync(`${directory}/.distrilock/tokens-${name}`, `${token} ${racer}\n`, { append: true });
  Deno.removeSync(marker);
}

function report(fault: string): void {
  failed = true;
  Deno.stderr.writeSync(new TextEncoder().encode(`${racer}: ${fault}\n`));
}
