/**
 * Virtual time, processes and seeded randomness.
 *
 * Every event belongs to one process, and its microtasks finish before the next event starts. The replaced
 * globals, such as `setTimeout` and `Date.now`, therefore always know which process is calling.
 *
 * @module
 */
import { nextTick } from "node:process";
import { Random } from "../support/model/environment.ts";

export const EPOCH_MS = Date.UTC(2030, 0, 1, 12);
/** A run with more events than this is in a busy loop. */
const EVENTS_MAX = 1_000_000;
const realSetImmediate = setImmediate;

/** Unwinds the stack of a process that dies in the middle of an event. */
export class Killed extends Error {}

/** A machine with its own clocks. Fields that end in `AtMs` or `UntilMs` are in the world's true time. */
export class Host {
  readonly rate: number;
  bootAtMs: number;
  wallOffsetMs = 0;
  /** The end of a partition between clients and daemons that isolates this host. */
  offlineUntilMs = 0;
  /** The end of a partition between this host and etcd or the NFS server. */
  storeOfflineUntilMs = 0;
  /** Holds back this host's NFS calls, until a fault decides otherwise. */
  isStoreStalled = false;
  /** Called after each call of this host's NFS workers. */
  onNfsCall: (() => void) | undefined;

  constructor(readonly world: World, readonly name: string) {
    this.rate = 1 + world.random.pick([-0.004, 0, 0.004]);
    this.bootAtMs = -world.random.below(10_000_000);
  }

  uptimeMs = (): number => (this.world.nowMs - this.bootAtMs) * this.rate;
  wallMs = (): number =>
    Math.floor(EPOCH_MS + this.world.wallOffsetMs + this.wallOffsetMs + this.world.nowMs * this.rate);
}

interface Event {
  readonly process: Process;
  readonly run: () => void;
  atMs: number;
}

export class Process {
  readonly world: World;
  readonly random: Random;
  readonly pid: number;
  readonly timers = new Set<unknown>();
  readonly exitHooks: (() => void)[] = [];
  isAlive = true;
  /** Whether the process has been sent SIGTERM. */
  isTerminating = false;
  pausedUntilMs = 0;
  /** The process crashes after this many more system calls. */
  callsLeft = Infinity;
  afterEvent: (() => void) | undefined;
  readonly #startAtMs: number;

  constructor(readonly host: Host, readonly name = host.name) {
    this.world = host.world;
    this.random = this.world.random.fork();
    this.pid = 1 + this.random.below(2 ** 22);
    this.#startAtMs = this.world.nowMs;
  }

  now = (): number => (this.world.nowMs - this.#startAtMs) * this.host.rate;

  /** Runs `run` in this process after `ms` of true time. Returns a cancel function. */
  after(ms: number, run: () => void): () => void {
    return this.world.schedule({ process: this, run, atMs: this.world.nowMs + Math.max(0, ms) });
  }

  /** Marks a point at which the process can crash. */
  systemCall(): void {
    if (this.callsLeft-- <= 0) this.kill();
    if (!this.isAlive) throw new Killed();
  }

  /** Freezes the process. A pause is never shortened, because events have been postponed until its end. */
  pause(untilMs: number): void {
    this.pausedUntilMs = Math.max(this.pausedUntilMs, untilMs);
  }

  kill(): void {
    if (!this.isAlive) return;
    this.world.log(`${this.name} exits`);
    this.isAlive = false;
    for (const hook of this.exitHooks) hook();
  }
}

/** An ordered channel with random latency, which delivers nothing before `blockedUntilMs()`. */
export class Channel {
  readonly #queue: (() => void)[] = [];

  constructor(
    readonly to: Process,
    readonly blockedUntilMs = () => 0,
    readonly latencyMsMax = to.world.latencyMsMax,
  ) {}

  send(deliver: () => void): void {
    const { world, random } = this.to;
    const arrive = () => {
      const blockedMs = this.blockedUntilMs() - world.nowMs;
      if (blockedMs > 0) this.to.after(blockedMs + random.ms(50), arrive);
      else this.#queue.shift()!();
    };
    this.#queue.push(deliver);
    this.to.after(random.ms(10 * this.latencyMsMax) / 10, arrive);
  }
}

export class World implements Disposable {
  /** How far all wall clocks have been stepped together. */
  wallOffsetMs = 0;
  nowMs = 0;
  readonly random: Random;
  readonly latencyMsMax: number;
  readonly trace: string[] = [];
  /** The process of the simulator itself, which never fails. */
  readonly root: Process;
  current: Process;
  failure: string | undefined;
  /** Sorted by time, latest first. */
  readonly #events: Event[] = [];
  readonly #restore = new DisposableStack();

  constructor(seed: number) {
    this.random = new Random(seed);
    this.latencyMsMax = this.random.pick([2, 20, 60]);
    this.current = this.root = new Process(new Host(this, "sim"));
    this.#replaceTime();
    this.#replaceRandomness();
    const onError = (event: globalThis.Event & { reason?: unknown; error?: unknown }) => {
      event.preventDefault();
      this.uncaught(event.reason ?? event.error);
    };
    for (const type of ["error", "unhandledrejection"]) {
      addEventListener(type, onError);
      this.#restore.defer(() => removeEventListener(type, onError));
    }
  }

  log(text: string): void {
    if (this.failure || !this.current.isAlive) return;
    this.trace.push(`${this.nowMs.toFixed(1).padStart(9)} ${this.current.name.padEnd(4)} ${text}`);
  }

  /** Ends the run with a failure unless `condition` holds. */
  check(condition: unknown, violation: string): void {
    if (!condition) this.failure ??= violation;
  }

  uncaught(error: unknown): void {
    this.check(!this.current.isAlive, `Uncaught ${error instanceof Error ? error.stack : error}`);
  }

  sleep(ms: number, process = this.current): Promise<void> {
    return new Promise((resolve) => process.after(ms, resolve));
  }

  schedule(event: Event): () => void {
    const events = this.#events;
    events.splice(events.findLastIndex(({ atMs }) => atMs > event.atMs) + 1, 0, event);
    return () => {
      const index = events.indexOf(event);
      if (index >= 0) events.splice(index, 1);
    };
  }

  /** Runs events until `main` returns or a check fails. */
  async run(main: () => Promise<void>): Promise<void> {
    let isDone = false;
    this.root.after(0, () => main().then(() => isDone = true, (error) => this.uncaught(error)));
    for (let count = 0; !isDone && !this.failure; count++) {
      this.check(count < EVENTS_MAX, "A process is in a busy loop.");
      const event = this.#events.pop()!;
      const { process } = event;
      this.nowMs = Math.max(this.nowMs, event.atMs);
      if (!process.isAlive) continue;
      if (process.pausedUntilMs > this.nowMs) {
        // After a pause, timers keep their order, but may run before or after the input that has arrived.
        event.atMs = process.pausedUntilMs + (process.timers.has(event.run) ? 1 : process.random.below(3));
        this.schedule(event);
        continue;
      }
      await this.#execute(process, event.run);
      if (process.afterEvent) await this.#execute(process, process.afterEvent);
    }
    await new Promise((resolve) => realSetImmediate(resolve));
  }

  async #execute(process: Process, run: () => void): Promise<void> {
    this.current = process;
    // A tick that a microtask requests runs after all other microtasks.
    await undefined;
    try {
      run();
    } catch (error) {
      this.uncaught(error);
    }
    await new Promise((resolve) => nextTick(resolve));
    // Have the runtime report the rejections that a crash has caused while they can still be told apart.
    if (!process.isAlive) await new Promise((resolve) => realSetImmediate(resolve));
  }

  /** Replaces properties of a global object until the world is disposed. */
  replace(target: object, properties: object): void {
    for (const [key, descriptor] of Object.entries(Object.getOwnPropertyDescriptors(properties))) {
      const original = Object.getOwnPropertyDescriptor(target, key);
      Object.defineProperty(target, key, descriptor);
      this.#restore.defer(() => {
        if (original) Object.defineProperty(target, key, original);
        else Reflect.deleteProperty(target, key);
      });
    }
  }

  #replaceTime(): void {
    const start = (repeats: boolean) => (run: () => void, ms = 0) => {
      const process = this.current;
      const arm = () => process.after(Math.max(1, ms) / process.host.rate, fire);
      const fire = () => {
        if (repeats) cancel = arm();
        else process.timers.delete(fire);
        run();
      };
      let cancel = arm();
      process.timers.add(fire);
      return { clear: () => process.timers.delete(fire) && cancel(), ref() {}, unref() {} };
    };
    const clear = (timer?: { clear(): void }) => timer?.clear();
    this.replace(globalThis, {
      setTimeout: start(false),
      setInterval: start(true),
      setImmediate: (run: () => void) => ({ clear: this.current.after(0, run) }),
      clearTimeout: clear,
      clearInterval: clear,
      clearImmediate: clear,
    });
    this.replace(Deno, { unrefTimer() {} });
    this.replace(Date, { now: () => this.current.host.wallMs() });
    // Reading the clock takes time, so work budgets run out as they do in production.
    const readMs = this.random.pick([0.001, 0.02]);
    this.replace(performance, { now: () => (this.nowMs += readMs, this.current.now()) });
  }

  #replaceRandomness(): void {
    const below = (limit: number) => this.current.random.below(limit);
    this.replace(Math, { random: () => this.current.random.fraction() });
    this.replace(crypto, {
      getRandomValues: (bytes: Uint8Array) => (bytes.set(bytes.map(() => below(256))), bytes),
      randomUUID: () => "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, () => below(16).toString(16)),
    });
  }

  [Symbol.dispose](): void {
    this.#restore.dispose();
  }
}
