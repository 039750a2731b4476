/**
 * Translates between this daemon's monotonic clock and the timestamps that any daemon has stored in etcd.
 *
 * @module
 */
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { Conversion, type Waiter } from "../../lock/request.ts";
import type { Entry } from "./calls.ts";
import { type MonotonicStamp, parseConversion, parseRequest, type Timestamp } from "./entries.ts";

/** A host's monotonic clock: its id, and its reading when this daemon's clock was zero. */
export interface HostClock {
  readonly clock: string;
  readonly zeroMs: number;
}

/** Owns the offsets of other hosts' clocks, and the start times that this daemon has observed. */
export class ClusterTime {
  readonly #clock: Clock;
  readonly #host: HostClock;
  /** For each known host clock, its reading when this daemon's clock was zero. */
  readonly #clocks = new Map<string, number>();
  /** The local start time of each wait or grant that was observed live. Its age needs no remote clock. */
  readonly #observedMs = new WeakMap<Waiter, number>();

  constructor(clock: Clock, host: HostClock) {
    this.#clock = clock;
    this.#host = host;
    this.#clocks.set(host.clock, host.zeroMs);
  }

  get now(): number {
    return this.#clock.now();
  }

  /** The wall clock at monotonic zero, for displaying times. */
  get epochMs(): number {
    return epochMsOf(this.#clock);
  }

  /** The current time, in the format stored in etcd. */
  get moment(): Timestamp {
    return this.momentAt(this.now);
  }

  momentAt(ms: number): Timestamp {
    return { ...this.stamp(ms), sinceMs: Math.round(this.epochMs + ms) };
  }

  /** Converts a timestamp stored by any daemon to this daemon's monotonic clock. */
  monotonic({ clock, atMs, sinceMs }: Timestamp): number {
    const zeroMs = this.#clocks.get(clock);
    return zeroMs === undefined ? sinceMs - this.epochMs : atMs - zeroMs;
  }

  /** Converts a local monotonic time to a timestamp that other daemons can interpret. */
  stamp(ms: number): MonotonicStamp {
    const { clock, zeroMs } = this.#host;
    return { clock, atMs: Math.round(zeroMs + ms) };
  }

  /**
   * Returns the age of a timestamp. If its host has not published a clock reading since this daemon started,
   * returns 0 so that nothing expires early.
   */
  ageMs({ clock, atMs }: MonotonicStamp, known: Waiter): number {
    const observedMs = this.#observedMs.get(known);
    if (observedMs !== undefined) return this.now - observedMs;
    const zeroMs = this.#clocks.get(clock);
    return zeroMs === undefined ? 0 : Math.max(0, zeroMs + this.now - atMs);
  }

  /** Returns the time until a wait times out, according to its entry in etcd. */
  waitLeftMs(known: Waiter, entry: Entry | undefined): number {
    const text = entry?.value;
    const value = known instanceof Conversion ? parseConversion(text) : parseRequest(text);
    return value?.waitMs === undefined ? Infinity : Math.max(0, value.waitMs - this.ageMs(value, known));
  }

  /** Records the current age of a wait or grant. Undefined means that the event was not observed live. */
  observe(known: Waiter, ageMs: number | undefined): void {
    if (ageMs === undefined) this.#observedMs.delete(known);
    else this.#observedMs.set(known, this.now - ageMs);
  }

  /** Records a clock reading that a daemon has just published, and returns whose clock it is. */
  learn({ clock, atMs }: MonotonicStamp): "own" | "known" | "new" {
    if (clock === this.#host.clock) return "own";
    const isKnown = this.#clocks.has(clock);
    this.#clocks.set(clock, atMs - this.now);
    return isKnown ? "known" : "new";
  }
}
