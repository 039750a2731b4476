/**
 * The partition test matrix. Each row uses one lock name, and combines a session's state on the partitioned
 * host with an action on the healthy host.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import { type Client, connect, type Lock, LockError } from "../../../../client/mod.ts";
import type { Hold } from "../../../support/history.ts";
import { GuardedResource, type TwoHosts } from "./holds.ts";
import { pause } from "./fixture.ts";

/** The session's state on the partitioned host. `requests` and `leaves` happen during the partition. */
export type PartitionedState = "holds" | "shares" | "waits" | "requests" | "leaves" | "idle";
/** The healthy host's action. To keep, release or pass on the lock, it acquires it before the partition. */
export type HealthyAction = "nothing" | "keeps" | "releases" | "passes on" | "takes" | "takes and releases";

/** All possible combinations. */
const ROWS: readonly (readonly [PartitionedState, HealthyAction])[] = [
  ["holds", "nothing"],
  ["holds", "takes"],
  ["holds", "takes and releases"],
  ["shares", "keeps"],
  ["shares", "releases"],
  ["waits", "keeps"],
  ["waits", "releases"],
  ["waits", "passes on"],
  ["requests", "nothing"],
  ["requests", "takes"],
  ["requests", "takes and releases"],
  ["leaves", "takes"],
  ["idle", "nothing"],
  ["idle", "keeps"],
  ["idle", "releases"],
  ["idle", "takes"],
  ["idle", "takes and releases"],
];

interface Held {
  readonly lock: Lock;
  readonly hold: Hold;
}

/** Resolves to the lock, or to the error code if the request is refused. */
async function outcome(request: Promise<Lock>): Promise<Lock | string> {
  try {
    return await request;
  } catch (error) {
    if (error instanceof LockError) return error.code;
    throw error;
  }
}

/** Sets up each row's state before the partition. */
export async function rowsOf(hosts: TwoHosts): Promise<readonly Row[]> {
  const rows = ROWS.map((row) => new Row(hosts, row));
  for (const row of rows) await row.before();
  await pause(300);
  return rows;
}

/** One combination, tested on its own lock name. */
class Row {
  readonly name: string;
  readonly state: PartitionedState;
  readonly #healthyAction: HealthyAction;
  readonly #hosts: TwoHosts;
  readonly #resource = new GuardedResource();
  /** A second client on the partitioned host, which disconnects during the partition. */
  #leaver: Client | undefined;
  #ofA: Held | undefined;
  #ofB: Held | undefined;
  #request: Promise<Lock | string> | undefined;
  #action: Promise<void> = Promise.resolve();
  /** When the healthy host acquired the lock during the partition. */
  takenMs = Infinity;

  constructor(hosts: TwoHosts, [state, healthyAction]: readonly [PartitionedState, HealthyAction]) {
    this.name = `${state}/${healthyAction}`.replaceAll(" ", "-");
    this.state = state;
    this.#healthyAction = healthyAction;
    this.#hosts = hosts;
  }

  /** The signal of the lock that the partitioned host held when the partition began, if any. */
  get lost(): AbortSignal | undefined {
    return this.#ofA?.lock.signal;
  }

  async before(): Promise<void> {
    const { a, b, one } = this.#hosts;
    const mode = this.state === "shares" ? "PR" : "EX";
    if (this.state === "idle") {
      // Lock the name once, so that host A already has its file open.
      await this.#end(await this.#acquire(a));
    }
    if (["keeps", "releases", "passes on"].includes(this.#healthyAction)) {
      this.#ofB = await this.#acquire(b, mode);
    }
    if (this.state === "leaves") this.#leaver = await connect(one.url, { grace: 0, reconnect: false });
    if (["holds", "shares", "leaves"].includes(this.state)) {
      this.#ofA = await this.#acquire(this.#leaver ?? a, mode);
    }
    if (this.state === "waits") this.#request = outcome(a.acquire(this.name));
  }

  /** Starts the actions during the partition. The healthy host's wait may complete later. */
  meanwhile(): void {
    const { a } = this.#hosts;
    if (this.state === "requests") this.#request = outcome(a.acquire(this.name));
    if (this.#leaver && this.#ofA) {
      const { hold } = this.#ofA;
      hold.toMs = Math.min(hold.toMs, performance.now());
      this.#action = this.#leaver.close();
    }
    this.#action = Promise.all([this.#action, this.#onTheOtherHost()]).then(() => {});
    this.#action.catch(() => {});
  }

  /** Resolves when the healthy host has completed its action. */
  done(): Promise<void> {
    return this.#action;
  }

  /** Checks the outcome of a partition longer than the validity period. */
  async afterLonger(): Promise<void> {
    const { a } = this.#hosts;
    if (this.state === "holds" || this.state === "shares") ok(this.lost?.aborted, `${this.name} is lost`);
    if (this.#request) equal(await this.#request, "STORE_UNAVAILABLE", this.name);
    await this.done();
    if (this.#ofB) {
      ok(!this.#ofB.lock.signal.aborted, `${this.name}: the other host loses nothing`);
      equal(await outcome(a.acquire(this.name, { wait: 300 })), "TIMEOUT", `${this.name} is held elsewhere`);
    }
    const old = this.#ofA?.lock.token;
    await this.#endAll();
    await this.#final();
    if (old !== undefined) ok(!this.#resource.write(old), `${this.name}: the old holder's write is refused`);
  }

  /** Checks the outcome of a partition shorter than the validity period. */
  async afterShorter(): Promise<void> {
    if (this.#ofA && !this.#leaver) {
      ok(!this.lost?.aborted, `${this.name} is kept`);
      equal(await this.#ofA.lock.verify(), true, this.name);
      await this.#end(this.#ofA);
    }
    await this.done();
    await this.#endAll();
    if (this.#request) {
      const lock = await this.#request;
      ok(typeof lock === "object", `${this.name} is granted after the partition: ${lock}`);
      ok(this.#resource.write(lock.token));
      await this.#end({ lock, hold: this.#hosts.recorder.begin(lock) });
    }
    await this.#final();
  }

  async #onTheOtherHost(): Promise<void> {
    const { b } = this.#hosts;
    if (this.#healthyAction === "releases" || this.#healthyAction === "passes on") await this.#endAll();
    if (this.#healthyAction === "passes on" || this.#healthyAction.startsWith("takes")) {
      this.#ofB = await this.#acquire(b);
      this.takenMs = performance.now();
    }
    if (this.#healthyAction === "takes and releases") await this.#endAll();
  }

  /** Checks that the reconnected host can acquire the free name, with the highest token so far. */
  async #final(): Promise<void> {
    await this.#end(await this.#acquire(this.#hosts.a));
  }

  async #acquire(client: Client, mode: "EX" | "PR" = "EX"): Promise<Held> {
    const held = await this.#hosts.recorder.acquire(client, this.name, mode);
    ok(this.#resource.write(held.lock.token), `${this.name}: the resource takes the new token`);
    return held;
  }

  async #end({ lock, hold }: Held): Promise<void> {
    await this.#hosts.recorder.end(lock, hold);
  }

  async #endAll(): Promise<void> {
    if (this.#ofB) await this.#end(this.#ofB);
    this.#ofB = undefined;
  }
}
