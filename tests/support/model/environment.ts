/**
 * What the workload and its checker need from their surroundings. The simulator provides it with virtual
 * time, and the chaos test with real processes.
 *
 * @module
 */
import { randomFrom } from "../random.ts";
import type { RestBody } from "../daemon/rest_peer.ts";

export interface World {
  /** The true time. */
  readonly nowMs: number;
  /** The process whose code is running. */
  readonly current: Process;
  sleep(ms: number): Promise<void>;
  log(text: string): void;
  /** Reports a violation unless `condition` holds. */
  check(condition: unknown, violation: string): void;
  uncaught(error: unknown): void;
}

/** The process in which an application runs. */
export interface Process {
  readonly world: World;
  readonly random: Random;
  /** `rate` is the speed of the process's clock, relative to the true time. */
  readonly host: { readonly rate: number };
  readonly isAlive: boolean;
  /** When the last pause ends. The checker expects no punctuality of a request that was sent earlier. */
  readonly pausedUntilMs: number;
  after(ms: number, run: () => void): void;
}

/** The daemons under test. */
export interface Deployment {
  readonly world: World;
  readonly store: "directory" | "nfs" | "local" | "etcd" | "postgres";
  readonly servers: readonly { readonly name: string }[];
  /** The namespace of the workload's locks. Clients add it themselves, but HTTP requests must include it. */
  readonly prefix: string;
  /** Whether a journal has been damaged, and whether a daemon has reported that. */
  readonly journal: "intact" | "damaged" | "reported";
  readonly hasDiskFailed: boolean;
  /** Whether a daemon may have closed a connection that `process` still considers open. */
  isHalfOpen(process: Process): boolean;
  /** When a drain has last timed out, which revokes the locks of sessions without a grace period [I-18]. */
  readonly drainTimedOutAtMs?: number;
  /** Sends a request such as `POST /v1/locks`. Resolves to undefined if there is no response in time. */
  httpRequest(server: string, line: string, options: HttpOptions): Promise<HttpResult | undefined>;
}

export interface HttpOptions {
  readonly headers: Record<string, string>;
  readonly body?: object;
  readonly timeoutMs: number;
}

export interface HttpResult {
  readonly status: number;
  readonly body: RestBody;
  /** The daemon made the response between these two true times. Its promises count from the first. */
  readonly earliestMs: number;
  readonly latestMs: number;
}

export class Random {
  readonly below: (limit: number) => number;

  constructor(seed: number) {
    this.below = randomFrom(seed);
  }

  fraction = (): number => this.below(2 ** 32) / 2 ** 32;
  oneIn = (count: number): boolean => this.below(count) === 0;
  pick = <const T>(choices: readonly T[]): T => choices[this.below(choices.length)]!;
  /** Returns a duration from 1 ms to `maxMs`. Every order of magnitude is equally likely. */
  ms = (maxMs: number): number => Math.round(maxMs ** this.fraction());
  /** Returns up to `count` choices, with repetitions. */
  sample = <T>(choices: readonly T[], count: number): T[] =>
    choices.slice(0, count).map(() => this.pick(choices));
  /** Returns an independent stream, so that an extra draw in one component does not change the others. */
  fork = (): Random => new Random(this.below(2 ** 32));
}
