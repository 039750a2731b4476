/**
 * Lets several requests use one granted lock. `nesting.ts` decides when they do.
 *
 * @module
 */
import { LockError } from "./errors.ts";
import type { AcquireOptions, ConvertOptions, Lock, RenewOptions } from "./lock.ts";
import type { Duration } from "../protocol/duration.ts";
import type { ModeName } from "../protocol/modes.ts";

/** Customizes `console.log` output in Node, Deno and Bun. */
export const INSPECT: unique symbol = Symbol.for("nodejs.util.inspect.custom");

/** A lock under which the bodies of several requests can run. See `nesting.ts`. */
export interface ShareableLock extends Lock {
  /** False once the bodies that have this object have given up the lock, even if other readers keep it. */
  readonly isActive: boolean;
  /** The lock as the server knows it. */
  readonly granted: GrantedLock;
  /** Records whether the body that the lock was acquired for is running. */
  setBodyRunning(isRunning: boolean): void;
  /** Keeps the lock for a request with `within`. The returned function performs a deferred release. */
  addSharer(): () => Promise<void>;
}

/** What sharers need from the lock that the server has granted. `SessionLock` implements it. */
export interface GrantedLock extends ShareableLock {
  readonly isTree: boolean;
  readonly isHolderDone: boolean;
  readonly hasHoldOptions: boolean;
  admitsUnrelated(owner: string | undefined): boolean;
  share(): Lock;
  convert(mode: ModeName, options?: ConvertOptions, isShare?: boolean): Promise<void>;
  [INSPECT](depth: number, options: object, inspect?: (value: object, options: object) => string): string;
}

/** Throws unless `lock` is held, and its bodies have not given it up. */
export function assertActive({ granted, isActive, name }: ShareableLock): void {
  granted.assertHeld();
  if (!isActive) throw alreadyReleased(name);
}

export function alreadyReleased(name: string): LockError {
  return new LockError({ code: "NOT_HELD", message: `Lock "${name}" was already released.` });
}

/** Whether `options` limit the hold or listen to the lock, which cannot apply to just one of its sharers. */
export function hasHoldOptions({ maxHold, ttl, onYield, onExpiring }: AcquireOptions): boolean {
  return (maxHold ?? ttl ?? onYield ?? onExpiring) !== undefined;
}

/**
 * The lock of a reader that shares a lock implicitly. The reader may be unrelated to the holder, so it has an
 * object of its own, whose release gives up only this share.
 */
export class Share implements ShareableLock {
  readonly granted: GrantedLock;
  readonly #leave: () => Promise<void>;
  #isBodyRunning = false;
  /** The number of running requests that have passed this object as `within`. */
  #sharerCount = 0;
  #released: Promise<void> | undefined;

  constructor(granted: GrantedLock, leave: () => Promise<void>) {
    this.granted = granted;
    this.#leave = leave;
  }

  get name(): Lock["name"] {
    return this.granted.name;
  }

  get names(): Lock["names"] {
    return this.granted.names;
  }

  get mode(): Lock["mode"] {
    return this.granted.mode;
  }

  get token(): Lock["token"] {
    return this.granted.token;
  }

  get tokens(): Lock["tokens"] {
    return this.granted.tokens;
  }

  get slot(): Lock["slot"] {
    return this.granted.slot;
  }

  get slots(): Lock["slots"] {
    return this.granted.slots;
  }

  get guarantee(): Lock["guarantee"] {
    return this.granted.guarantee;
  }

  get id(): Lock["id"] {
    return this.granted.id;
  }

  get session(): Lock["session"] {
    return this.granted.session;
  }

  get signal(): Lock["signal"] {
    return this.granted.signal;
  }

  get expires(): Lock["expires"] {
    return this.granted.expires;
  }

  get value(): Lock["value"] {
    return this.granted.value;
  }

  get values(): Lock["values"] {
    return this.granted.values;
  }

  get [Symbol.toStringTag](): string {
    return "Lock";
  }

  get isActive(): boolean {
    return this.#released === undefined;
  }

  get held(): boolean {
    return this.isActive && this.granted.held;
  }

  remaining(): number {
    return this.held ? this.granted.remaining() : 0;
  }

  assertHeld(): void {
    assertActive(this);
  }

  async convert(mode: ModeName, options?: ConvertOptions): Promise<void> {
    this.assertHeld();
    await this.granted.convert(mode, options, true);
  }

  async renew(ttl?: Duration, options?: RenewOptions): Promise<void> {
    this.assertHeld();
    await this.granted.renew(ttl, options);
  }

  async verify(): Promise<boolean> {
    return this.held && await this.granted.verify();
  }

  async setValue(text: string): Promise<void> {
    this.assertHeld();
    await this.granted.setValue(text);
  }

  setBodyRunning(isRunning: boolean): void {
    this.#isBodyRunning = isRunning;
  }

  addSharer(): () => Promise<void> {
    this.#sharerCount++;
    return async () => {
      this.#sharerCount--;
      if (!this.#isBodyRunning) await this[Symbol.asyncDispose]();
    };
  }

  release(): Promise<void> {
    const reportLoss = () => this.signal.throwIfAborted();
    const released = this.#sharerCount > 0
      ? Promise.resolve().then(reportLoss)
      : this.#released ??= this.#leave().then(reportLoss);
    // Avoid an unhandled rejection if the caller does not await the release.
    released.catch(() => {});
    return released;
  }

  [Symbol.asyncDispose](): Promise<void> {
    // The release can fail only with a loss, which the signal has already reported.
    return this.release().catch(() => {});
  }

  toJSON(): ReturnType<Lock["toJSON"]> {
    return { ...this.granted.toJSON(), held: this.held };
  }

  [INSPECT](...args: Parameters<GrantedLock[typeof INSPECT]>): string {
    return this.granted[INSPECT].apply(this, args);
  }
}
