/**
 * Helpers for the Web Locks tests, which follow `web-locks` in web-platform-tests. The tests run against our
 * implementation, and against Deno's `navigator.locks` to validate the tests themselves.
 *
 * @module
 */
import { equal, fail, ok } from "node:assert/strict";

/** The lock passed to a callback. */
export interface Granted {
  readonly name: string;
  readonly mode: string;
}

/** One entry of a snapshot. */
export interface Entry extends Granted {
  readonly clientId: string;
}

/** A loosely typed lock manager, so tests can pass invalid arguments. */
export interface Locks {
  request(...args: readonly unknown[]): Promise<unknown>;
  query(): Promise<{ readonly held: readonly Entry[]; readonly pending: readonly Entry[] }>;
}

/** A test case. `name` is a lock name unique to the case. */
export interface LockCase {
  readonly title: string;
  /** How Deno's implementation deviates from the specification, if it does. */
  readonly runtimeDeviation?: string;
  run(locks: Locks, name: string): Promise<void>;
}

/** One case with the managers of three clients. */
export interface ClientsCase {
  readonly title: string;
  run(locks: readonly [Locks, Locks, Locks], name: string): Promise<void>;
}

/** A lock that is held until the test releases it. */
export interface Held {
  /** The promise returned by `request()`. */
  readonly result: Promise<unknown>;
  release(value?: unknown): void;
}

/** Holds a lock. Resolves when it was granted. */
export async function hold(locks: Locks, name: string, options: object = {}): Promise<Held> {
  const granted = Promise.withResolvers<void>();
  const end = Promise.withResolvers<unknown>();
  const result = locks.request(name, options, () => {
    granted.resolve();
    return end.promise;
  });
  // The error surfaces when the test awaits `result`.
  result.catch(() => {});
  await Promise.race([granted.promise, result.then(() => fail("the request ended without a grant"))]);
  return { result, release: end.resolve };
}

/** Fails when it is called. */
export function never(): never {
  fail("the callback was called");
}

/** The error that a promise is rejected with. */
export async function errorOf(promise: Promise<unknown>): Promise<unknown> {
  try {
    await promise;
  } catch (error) {
    return error;
  }
  fail("the promise was not rejected");
}

/** Fails unless the promise is rejected with a TypeError. */
export async function rejectsType(promise: Promise<unknown>, what: string): Promise<void> {
  const error = await errorOf(promise);
  ok(error instanceof TypeError, `${what}: ${error}`);
}

/** Fails unless the promise is rejected with a DOMException of that name. */
export async function rejectsDom(name: string, promise: Promise<unknown>): Promise<void> {
  const error = await errorOf(promise);
  ok(error instanceof DOMException, `${error}`);
  equal(error.name, name);
}

/** The entries of one name. */
export function entriesOf(entries: readonly Entry[], name: string): readonly Entry[] {
  return entries.filter((entry) => entry.name === name);
}

/** The modes of the entries of one name. */
export function modesOf(entries: readonly Entry[], name: string): readonly string[] {
  return entriesOf(entries, name).map(({ mode }) => mode);
}

/** The clients of the entries of one name. */
export function clientsOf(entries: readonly Entry[], name: string): readonly string[] {
  return entriesOf(entries, name).map(({ clientId }) => clientId);
}
