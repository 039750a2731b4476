/**
 * The driver of the TypeScript client. See `../README.md`.
 *
 * @module
 */
import { once } from "node:events";
import process from "node:process";
import { createInterface } from "node:readline";
import {
  AccessDeniedError,
  type Client,
  ConnectionError,
  createClient,
  InvalidRequestError,
  type Lease,
  type Lock,
  LockBusyError,
  LockError,
  LockLostError,
} from "../../../client/mod.ts";
import type { ErrorKind } from "../driver.ts";

/** The fields of all operations together. */
interface Request {
  id: number;
  op: string;
  target: number;
  name: string;
  names: string[];
  ttlMs: number;
  waitMs?: number;
  maxHoldMs?: number;
  atLeastMs?: number;
  priority?: number;
  reason?: string;
  mode?: "shared" | "exclusive";
  slots?: number;
  count: number;
  url: string;
  key: string;
  schedule: string;
  fail?: boolean;
  capture?: boolean;
  value: string;
  failoverMs: number;
  attempt: number;
  onlyNew?: boolean;
  token?: number;
  via?: "once" | "lead";
  inner?: Request;
}

const held = new Map<number, Lock | Lease>();
const gates = new Map<number, () => void>();
const pending = new Map<number, AbortController>();

const OPERATIONS: Record<string, (request: Request, signal: AbortSignal) => Promise<object | void> | void> = {
  async acquire({ id, names, waitMs, ttlMs, maxHoldMs, atLeastMs, reason, mode, slots }, signal) {
    const times = { wait: waitMs, ttl: ttlMs, maxHold: maxHoldMs, atLeast: atLeastMs };
    const options = { ...times, reason, mode, slots, signal };
    const lock = await client.acquire(names.length === 1 ? names[0]! : names, options);
    held.set(id, lock);
    lock.signal.addEventListener("abort", () => print({ id, event: "lost" }));
    return { token: lock.token };
  },
  release: ({ target }) => held.get(target)!.release(),
  check: ({ target }) => Promise.resolve({ held: (held.get(target) as Lock).held }),
  cancel: ({ target }) => pending.get(target)?.abort(),
  async increment({ name, url }) {
    await client.request(name, async ({ token }) => {
      const value = await callCounter("GET", `${url}?token=${token}`);
      await callCounter("POST", `${url}?token=${token}&value=${value + 1}`);
    });
  },
  async repeat({ name, count }) {
    for (let done = 0; done < count; done++) await client.request(name, () => {});
  },
  async block({ id, name, mode, slots, ttlMs, failoverMs, via, inner }, signal) {
    let token: number | undefined;
    const work = async (lock: Pick<Lock, "token" | "signal">) => {
      lock.signal.addEventListener("abort", () => print({ id, event: "lost" }));
      print({ id, event: "entered", token: lock.token });
      await new Promise<void>((resolve) => gates.set(id, resolve));
      if (!inner) return;
      const options = { mode: inner.mode, slots: inner.slots, wait: inner.waitMs, maxHold: inner.maxHoldMs };
      token = await client.request(inner.name, options, (lock) => lock.token);
    };
    if (via === "once") await client.once(name, { schedule: "@yearly", signal }, work);
    else if (via === "lead") await client.lead(name, { failover: failoverMs, signal }, work);
    else await client.request(name, { mode, slots, ttl: ttlMs, signal }, work);
    return { token };
  },
  proceed: ({ target }) => gates.get(target)!(),
  close: () => client.close(),
  async lease({ id, name, ttlMs, waitMs, atLeastMs, slots, key, attempt, onlyNew }, signal) {
    const times = { ttl: ttlMs, wait: waitMs, atLeast: atLeastMs };
    const lease = await client.lease(name, { ...times, slots, key, attempt, onlyNew, signal });
    held.set(id, lease);
    return { token: lease.token, key: lease.key, isNew: lease.isNew };
  },
  async restore({ id, name, key }) {
    const lease = await client.restoreLease(name, key);
    held.set(id, lease);
    return { token: lease.token };
  },
  async attempt({ id, name, key, attempt, token, ttlMs }) {
    const lease = await client.startAttempt(name, key, { attempt, token, ttl: ttlMs });
    held.set(id, lease);
    return { token: lease.token };
  },
  async consume({ name, key, attempt, fail }) {
    await using lease = await client.startAttempt(name, key, { attempt });
    if (fail) throw new Error("The job failed.");
    await lease.release();
  },
  renew: ({ target, ttlMs }) => held.get(target)!.renew(ttlMs),
  async once({ name, schedule, fail, reason = "", capture }) {
    const result = await client.once(name, { schedule, capture }, () => {
      if (fail) throw new Error(`The job failed. ${reason}`);
    });
    return result.ran ? { ran: true } : { ran: false, skipped: result.skipped };
  },
  async lead({ id, name, value, failoverMs, priority }, signal) {
    await client.lead(name, { value, failover: failoverMs, priority, signal }, async (term) => {
      print({ id, event: "elected", token: term.token });
      await once(term.signal, "abort");
      print({ id, event: "lost" });
    });
  },
};

async function callCounter(method: string, url: string): Promise<number> {
  const response = await fetch(url, { method });
  if (!response.ok) throw new Error(await response.text());
  return await response.json();
}

function print(message: object): void {
  console.log(JSON.stringify({ ...message, atMs: Date.now() }));
}

function kindOf(error: unknown): ErrorKind {
  if (error instanceof LockBusyError) return "busy";
  if (error instanceof ConnectionError) return "unavailable";
  if (error instanceof LockLostError) return "lost";
  if (error instanceof InvalidRequestError) return "invalid";
  if (error instanceof AccessDeniedError) return "denied";
  if (error instanceof LockError && error.code === "DEADLOCK") return "deadlock";
  return error instanceof DOMException && error.name === "AbortError" ? "cancelled" : "other";
}

async function respond(request: Request): Promise<void> {
  const { id, op } = request;
  const controller = new AbortController();
  pending.set(id, controller);
  try {
    print({ id, ...await OPERATIONS[op]!(request, controller.signal) });
  } catch (error) {
    const retryAfterMs = error instanceof LockBusyError ? error.retryAfter : undefined;
    print({ id, error: kindOf(error), message: String(error), retryAfterMs });
  } finally {
    pending.delete(id);
  }
}

let client: Client;
try {
  client = createClient();
} catch (error) {
  // As is usual in JavaScript, invalid settings are a TypeError.
  print({ id: 0, error: error instanceof TypeError ? "invalid" : "other", message: String(error) });
  process.exit(1);
}
print({ id: 0 });
for await (const line of createInterface(process.stdin)) void respond(JSON.parse(line));
await client.close();
