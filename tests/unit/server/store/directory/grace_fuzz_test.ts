// A randomized test with fake clocks. Daemons lock, convert, release, hit write errors, shut down, crash and
// restore sessions. A lock that a client may still rely on must never be granted to another client.
import { deepEqual, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import type { SessionId } from "../../../../../server/lock/commands.ts";
import { MARK_RETRY_MS } from "../../../../../server/store/directory/grace_marks.ts";
import { RETRY_MS_MAX, YIELD_BACKOFF_MS } from "../../../../../server/store/directory/local_arbiter.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { markSummaries } from "../../../../support/mark_scenario.ts";
import { oneOf, type Random, randomFrom } from "../../../../support/random.ts";
import { slowTest } from "../../../../support/short_run.ts";
import { type BenchDaemon, StoreBench } from "../../../../support/store_bench.ts";

const STORMS = 60;
const STEPS = 150;
const DAEMONS = 3;
/** The grace period of each daemon's sessions, in milliseconds. */
const GRACES = { none: 0, short: 30, long: 80 } as const;
const SESSIONS = ["none", "short", "long"] as const;

/** A dead daemon's lock that its client still relies on. */
interface Belief {
  readonly session: string;
  readonly mode: Mode;
  readonly untilMs: number;
}

class Storm implements Disposable {
  readonly bench = new StoreBench();
  readonly #random: Random;
  readonly #living: BenchDaemon[] = [];
  readonly #beliefs: Belief[] = [];
  /** The number of effects checked so far, per daemon. */
  readonly #seen = new Map<BenchDaemon, number>();
  #id = 0;
  kills = 0;
  /** The number of locks restored on another daemon. */
  continued = 0;
  /** The number of grants made alongside a compatible abandoned lock. */
  besides = 0;

  constructor(seed: number, readonly over: "local" | "nfs", readonly hasFaults: boolean) {
    this.#random = randomFrom(seed);
    for (let count = 0; count < DAEMONS; count++) this.#living.push(this.#daemon());
  }

  step(): void {
    const index = this.#random(DAEMONS);
    const daemon = this.#living[index] as BenchDaemon;
    const what = this.#random(100);
    if (what < 45) this.#acquire(daemon);
    else if (what < 65) this.#withLock(daemon, (id, session) => daemon.release(id, session));
    else if (what < 80) this.#withLock(daemon, (id, session) => this.#convert(daemon, id, session));
    else if (what < 84) this.#adopt(daemon);
    else if (what < 88 && this.hasFaults) {
      daemon.calls.fail({ errno: ERRNO.EIO, kind: "write", effect: oneOf(this.#random, ["none", "done"]) });
    } else if (what < 91) daemon.calls.heal();
    else if (what < 97) this.#pass(1 + this.#random(20));
    else this.#end(index);
    this.#look();
  }

  /** Asserts that after all grace periods, everything is free and the file has no marks. */
  settle(): void {
    const endSessions = () => {
      for (const daemon of this.#living) {
        for (const session of [...daemon.store.sessions.keys()]) daemon.end(session);
      }
    };
    for (const daemon of this.#living) daemon.calls.heal();
    endSessions();
    const last = this.#daemon();
    last.acquire(1, "EX", { session: "last", waitMs: Infinity });
    const slowest = 2 * GRACES.long + YIELD_BACKOFF_MS + MARK_RETRY_MS + 4 * RETRY_MS_MAX;
    this.bench.until(() => {
      // On NFS a resume is retried after a fault, so its session may open only now.
      endSessions();
      return last.holds(1, "last");
    }, slowest);
    deepEqual(markSummaries(this.bench), []);
    this.#look();
  }

  [Symbol.dispose](): void {
    this.bench[Symbol.dispose]();
  }

  #daemon(): BenchDaemon {
    return this.bench.daemon({ over: this.over, saves: true });
  }

  /** Resumes a session whose client still relies on its locks. */
  #adopt(daemon: BenchDaemon): void {
    const { nowMs } = this.bench;
    const believed = this.#beliefs.filter(({ untilMs }) => nowMs < untilMs);
    const { session } = believed[this.#random(believed.length || 1)] ?? {};
    if (session === undefined) return;
    const own = believed.filter((belief) => belief.session === session);
    const adopted = daemon.adopt(session);
    // A failed journal write may lose locks, but must not cause a conflicting grant.
    if (!this.hasFaults && adopted?.lost.length !== 0) {
      throw new Error(`${session} at ${nowMs}: ${JSON.stringify(adopted?.lost)}`);
    }
    if (!adopted) return;
    this.continued += own.length - adopted.lost.length;
    for (const belief of own) this.#beliefs.splice(this.#beliefs.indexOf(belief), 1);
  }

  #acquire(daemon: BenchDaemon): void {
    const kind = oneOf(this.#random, SESSIONS);
    const session = `${kind} of ${this.bench.daemons.indexOf(daemon)}`;
    const waitMs = this.#wait();
    daemon.acquire(++this.#id, oneOf(this.#random, MODES), {
      session,
      waitMs,
      graceMs: GRACES[kind],
    });
  }

  #convert(daemon: BenchDaemon, lock: number, session: string): void {
    const mode = oneOf(this.#random, MODES);
    const convert = { session: session as SessionId, request: ++this.#id, lock, mode, waitMs: this.#wait() };
    daemon.store.convert(convert, this.bench.nowMs);
    daemon.work();
  }

  /** On NFS, where admissions are asynchronous, requests in this test never wait. */
  #wait(): number {
    return this.over === "nfs" ? 0 : oneOf(this.#random, [0, 50, Infinity]);
  }

  #withLock(daemon: BenchDaemon, use: (id: number, session: string) => void): void {
    const held = [...daemon.store.resources.get("x")?.held ?? []].filter(({ request }) =>
      request.state === "held"
    );
    const { request } = held[this.#random(held.length || 1)] ?? {};
    if (request) use(request.id, request.session.id);
  }

  /** Kills or shuts down a daemon, and starts a replacement. */
  #end(index: number): void {
    const daemon = this.#living[index] as BenchDaemon;
    const isInOrder = this.#random(3) === 0;
    const leaves = (session: SessionId) => isInOrder && !daemon.store.leaveSession(session);
    for (const session of [...daemon.store.sessions.keys()].filter(leaves)) daemon.end(session);
    daemon.work();
    this.#look();
    for (const { request, mode, graceMs } of daemon.store.resources.get("x")?.held ?? []) {
      if (request.state !== "held" || graceMs === 0) continue;
      const { session: { id: session } } = request;
      this.#beliefs.push({ session, mode, untilMs: this.bench.nowMs + graceMs });
    }
    if (isInOrder) daemon.close();
    else daemon.kill();
    this.kills++;
    this.#living[index] = this.#daemon();
  }

  #pass(ms: number): void {
    for (let step = 0; step < ms; step++) {
      this.bench.pass(1);
      this.#look();
    }
  }

  /** Asserts that no new grant conflicts with a lock that a client may rely on. */
  #look(): void {
    const { nowMs } = this.bench;
    const believed = this.#beliefs.filter(({ untilMs }) => nowMs < untilMs);
    for (const daemon of this.bench.daemons) {
      daemon.check();
      for (const effect of daemon.effects.slice(this.#seen.get(daemon) ?? 0)) {
        if (effect.type !== "granted" && effect.type !== "converted") continue;
        for (const { mode, untilMs } of believed) {
          ok(
            areCompatible(mode, effect.mode),
            `${effect.mode} at ${nowMs}, ${mode} is believed in until ${untilMs}`,
          );
          if (mode !== "NL" && effect.mode !== "NL") this.besides++;
        }
      }
      this.#seen.set(daemon, daemon.effects.length);
    }
  }
}

for (const over of ["local", "nfs"] as const) {
  slowTest(
    `[I-12] [I-15] random locks, faults and crashes never cause a conflicting grant (${over})`,
    () => {
      const first = crypto.getRandomValues(new Uint32Array(1))[0]!;
      let [kills, besides, continued] = [0, 0, 0];
      for (let seed = first; seed < first + STORMS; seed++) {
        using storm = new Storm(seed, over, seed % 2 === 0);
        try {
          for (let step = 0; step < STEPS; step++) storm.step();
          storm.settle();
        } catch (cause) {
          throw new Error(`in the storm of seed ${seed}`, { cause });
        }
        kills += storm.kills;
        besides += storm.besides;
        continued += storm.continued;
      }
      ok(
        kills > STORMS && besides > STORMS && continued > STORMS,
        `${kills} daemons ended, ${besides} grants beside what is believed, ${continued} locks continued`,
      );
    },
  );
}
