// A randomized test of two NFS daemons with uneven worker speeds, failing calls and crashes. The checker sees
// only responses, and asserts that no lock a client may rely on is granted to another client.
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Mode } from "../../../../../../client/protocol/modes.ts";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import type { Effect, SessionId } from "../../../../../../server/lock/commands.ts";
import { covers } from "../../../../../../server/lock/mode.ts";
import { areCompatible } from "../../../../../support/lock_model_state.ts";
import { oneOf, type Random, randomFrom } from "../../../../../support/random.ts";
import { runsOf } from "../../../../../support/short_run.ts";
import { type BenchDaemon, StoreBench } from "../../../../../support/store_bench.ts";

const RUNS = 100;
const STEPS = 300;
const LANES = 4;
const GRACE_MS = 5_000;
/** Clients give up this much early, because the test's wall clocks differ slightly. */
const MARGIN_MS = 50;

/** A lock as its client knows it. */
interface Held {
  readonly id: number;
  readonly tokens: Map<string, number>;
  mode: Mode;
  untilMs: number;
}

/** A session with one lock and one request at a time. */
interface Client {
  readonly session: SessionId;
  /** Undefined after the session's daemon has crashed. */
  daemon?: BenchDaemon | undefined;
  /** When the grace period expires, or Infinity while connected. */
  untilMs: number;
  lock?: Held | undefined;
  asked?: { readonly request: number; readonly ttlMs?: number | undefined } | undefined;
}

class Run implements Disposable {
  readonly #bench = new StoreBench();
  readonly #random: Random;
  /** The running daemons, with a speed per worker: it runs in one of every n steps. */
  readonly #daemons = new Map<BenchDaemon, number[]>();
  readonly #clients: Client[] = [];
  readonly #granted: { name: string; mode: Mode; token: number }[] = [];
  readonly #names: readonly [string, ...string[]];
  readonly #modes: readonly [Mode, ...Mode[]];
  readonly #hasFaults: boolean;
  #id = 0;
  /** The number of locks restored on another daemon. */
  continued = 0;

  constructor(seed: number) {
    this.#random = randomFrom(seed);
    this.#hasFaults = seed % 2 === 0;
    this.#names = oneOf<[string, ...string[]]>(this.#random, [["b"], ["b", "c"], ["a", "b", "c"]]);
    this.#modes = oneOf<[Mode, ...Mode[]]>(this.#random, [["EX"], ["EX", "PR"], [
      "EX",
      "PW",
      "PR",
      "CW",
      "CR",
      "NL",
    ]]);
    for (let count = 0; count < 2; count++) this.#start();
    for (let count = 0; count < 4; count++) this.#connect();
  }

  step(): void {
    for (const [daemon, paces] of this.#daemons) {
      for (const [lane, pace] of paces.entries()) if (this.#random(pace) === 0) daemon.pool?.step(lane);
      this.#tick(daemon);
    }
    const what = this.#random(100);
    const client = this.#clients[this.#random(this.#clients.length)]!;
    if (what < 3) this.#kill(this.#anyDaemon());
    else if (what < 5 && this.#hasFaults) this.#fail(this.#anyDaemon());
    else if (what < 16) this.#bench.nowMs += oneOf(this.#random, [1, 60, 300, 600]);
    else if (!client.daemon) this.#resume(client);
    else if (client.untilMs === Infinity && !client.asked) this.#ask(client, client.daemon);
  }

  /** Lets all waits time out, and checks that every request got a response. */
  finish(): void {
    for (let second = 0; second < 10; second++) {
      this.#bench.nowMs += 1_000;
      for (const daemon of this.#daemons.keys()) {
        daemon.calls.heal();
        daemon.work();
        this.#tick(daemon);
      }
    }
    const unanswered = this.#clients.filter((one) => one.daemon && (one.asked || one.untilMs < Infinity));
    deepEqual(unanswered.map(({ session }) => session), []);
  }

  [Symbol.dispose](): void {
    this.#bench[Symbol.dispose]();
  }

  #anyDaemon(): BenchDaemon {
    return [...this.#daemons.keys()][this.#random(this.#daemons.size)]!;
  }

  #start(): void {
    const daemon = this.#bench.daemon({ over: "nfs", saves: true, lanes: LANES });
    daemon.work();
    this.#daemons.set(daemon, Array.from({ length: LANES }, () => oneOf(this.#random, [1, 1, 2, 10])));
  }

  /** Fails several consecutive calls, as if the export were briefly unavailable. */
  #fail({ calls }: BenchDaemon): void {
    calls.fail({ errno: ERRNO.EACCES, from: 1 + this.#random(8), times: oneOf(this.#random, [1, 5, 30]) });
  }

  #kill(daemon: BenchDaemon): void {
    daemon.kill();
    this.#daemons.delete(daemon);
    for (const client of this.#clients.filter((one) => one.daemon === daemon)) {
      client.daemon = undefined;
      client.untilMs = Math.min(client.untilMs, this.#bench.nowMs + GRACE_MS);
    }
    this.#start();
  }

  #connect(): void {
    const [session, daemon] = [`s${++this.#id}` as SessionId, this.#anyDaemon()];
    daemon.store.openSession(session, undefined, this.#bench.nowMs, { graceMs: GRACE_MS });
    this.#clients.push({ session, daemon, untilMs: Infinity });
  }

  #resume(client: Client): void {
    const { session, lock } = client;
    const { store } = client.daemon = this.#anyDaemon();
    store.adoptSession(session, { isAuthentic: () => true }, (adopted) => {
      if (!adopted) {
        this.#clients.splice(this.#clients.indexOf(client), 1);
        return this.#connect();
      }
      if ("code" in adopted) return void (client.daemon = undefined);
      const { locks, waiting } = store.holdingsOf(session);
      const kept = locks.find((one) => one.lock === lock?.id);
      if (!waiting.includes(client.asked?.request ?? 0)) client.asked = undefined;
      client.untilMs = Infinity;
      client.lock = kept && lock;
      if (!kept || !lock) return;
      equal(kept.token, [...lock.tokens.values()][0], "a lock goes on with its token");
      ok(covers(kept.mode, lock.mode), "a lock goes on in its mode");
      const endsMs = (kept.expires ?? Infinity) - this.#bench.wallOffsetMs;
      ok(endsMs + MARGIN_MS >= lock.untilMs, "a lock goes on for its ttl");
      this.continued++;
    });
  }

  #ask(client: Client, daemon: BenchDaemon): void {
    const [{ session, lock }, { store }, { nowMs }, random] = [client, daemon, this.#bench, this.#random];
    // As clients do after a resume.
    for (const unknown of store.holdingsOf(session).locks.filter((one) => one.lock !== lock?.id)) {
      store.release({ session, request: ++this.#id, lock: unknown.lock }, nowMs);
    }
    const command = { session, request: ++this.#id };
    const [mode, waitMs] = [oneOf(random, this.#modes), oneOf(random, [0, 500, 8_000])];
    const ttlMs = oneOf(random, [undefined, 1_000, 4_000]);
    client.asked = { ...command, ttlMs };
    if (!lock) {
      const names = random(4) === 0 ? this.#names : [oneOf(random, this.#names)];
      store.acquire({ ...command, names, mode, waitMs, ttlMs }, nowMs);
    } else if (random(3) === 0) {
      client.lock = undefined;
      store.release({ ...command, lock: lock.id }, nowMs);
    } else if (random(2) === 0 && lock.tokens.size === 1) {
      if (covers(lock.mode, mode)) lock.mode = mode;
      store.convert({ ...command, lock: lock.id, mode, waitMs }, nowMs);
    } else {
      lock.untilMs = Math.min(lock.untilMs, nowMs + (ttlMs ?? Infinity));
      store.renew({ ...command, lock: lock.id, ttlMs }, nowMs);
    }
    this.#tick(daemon);
  }

  #tick(daemon: BenchDaemon): void {
    daemon.store.tick(this.#bench.nowMs);
    daemon.timers.run(this.#bench.nowMs);
    daemon.store.commit();
    daemon.check();
    for (const effect of daemon.effects.splice(0)) this.#hear(effect);
    const believed = this.#clients.flatMap(({ lock, untilMs }) =>
      lock && this.#bench.nowMs + MARGIN_MS < Math.min(untilMs, lock.untilMs) ? lock : []
    );
    for (const one of believed) {
      for (const other of believed.filter((other) => other !== one && !areCompatible(one.mode, other.mode))) {
        ok(!one.tokens.keys().some((name) => other.tokens.has(name)), `${one.mode} beside ${other.mode}`);
      }
    }
  }

  #hear(effect: Effect): void {
    const client = this.#clients.find(({ session }) => "session" in effect && session === effect.session);
    if (!client) return;
    const [{ asked, lock }, { nowMs }] = [client, this.#bench];
    if (effect.type === "lost" && effect.lock === lock?.id) {
      ok(effect.reason !== "expired" || nowMs + MARGIN_MS >= lock.untilMs, "a lock lasts for its ttl");
      client.lock = undefined;
    }
    if (!("request" in effect) || effect.request !== asked?.request) return;
    client.asked = undefined;
    if (effect.type === "granted") {
      const { request: id, mode, fenced } = effect;
      for (const { name, token } of fenced) {
        const earlier = this.#granted.filter((one) => one.name === name && !areCompatible(one.mode, mode));
        ok(earlier.every((one) => one.token < token), "tokens rise");
        this.#granted.push({ name, mode, token });
      }
      const tokens = new Map(fenced.map(({ name, token }) => [name, token]));
      client.lock = { id, mode, tokens, untilMs: nowMs + (asked.ttlMs ?? Infinity) };
    } else if (effect.type === "converted" && lock) {
      lock.mode = effect.mode;
      for (const name of lock.tokens.keys()) lock.tokens.set(name, effect.token);
    } else if (effect.type === "renewed" && lock) lock.untilMs = nowMs + (effect.expiresInMs ?? Infinity);
  }
}

Deno.test("[I-1] [I-18] on NFS, no interleaving of workers and crashes grants a name twice", () => {
  const { random } = Math;
  let continued = 0;
  for (let seed = 1; seed <= runsOf(RUNS); seed++) {
    const draw = randomFrom(-seed);
    Math.random = () => draw(2 ** 32) / 2 ** 32;
    try {
      using run = new Run(seed);
      for (let step = 0; step < STEPS; step++) run.step();
      run.finish();
      continued += run.continued;
    } catch (cause) {
      throw new Error(`seed ${seed}`, { cause });
    } finally {
      Math.random = random;
    }
  }
  ok(continued >= runsOf(RUNS) / 2, `only ${continued} locks went on`);
});
