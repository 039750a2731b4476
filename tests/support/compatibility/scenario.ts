/**
 * The requests that fill a store before it is recorded as a fixture.
 *
 * @module
 */
import type { DaemonAddress } from "../daemon/daemon.ts";
import type { RawMessage } from "../daemon/raw_peer.ts";
import { RestPeer } from "../daemon/rest_peer.ts";
import type { Exchange, Peers } from "./transcript.ts";

const DAY_MS = 86_400_000;
const DAILY = { schedule: "0 3 * * *", tz: "Europe/Berlin" };

/** Sends requests, and keeps their transcript. */
class Recording {
  readonly exchanges: Exchange[] = [];
  readonly #peers: Peers;
  #id = 0;

  constructor(peers: Peers) {
    this.#peers = peers;
  }

  async exchange(exchange: Exchange): Promise<RawMessage> {
    const response = await this.#peers.run(exchange);
    this.exchanges.push({ ...exchange, response });
    return response;
  }

  call(peer: string, op: string, fields: object = {}): Promise<RawMessage> {
    return this.exchange({ peer, request: { id: ++this.#id, op, ...fields }, response: true });
  }

  /** Queues a request for a lock. The ping shows that the server has received it. */
  async wait(peer: string, fields: object): Promise<void> {
    await this.exchange({ peer, request: { id: ++this.#id, op: "acquire", ...fields } });
    await this.call(peer, "ping");
  }

  async rest(line: string, body?: object, key?: string): Promise<RawMessage> {
    return (await this.exchange({ peer: "rest", request: { line, body, key } })).body;
  }
}

/** Requests that leave no lock behind. */
async function recordPassingLocks(wire: Recording): Promise<void> {
  const { lock } = await wire.call("app", "acquire", { name: "past", mode: "PR", ttl: 60_000 });
  await wire.call("app", "convert", { lock, mode: "EX" });
  await wire.call("app", "renew", { lock, ttl: 90_000 });
  await wire.call("app", "verify", { lock });
  await wire.call("rival", "acquire", { name: "past", wait: 0 });
  await wire.wait("rival", { name: "past" });
  const [holder] = (await wire.call("rival", "who", { name: "past" })).held;
  await wire.call("rival", "break", { name: "past", token: holder.token, reason: "stuck" });
  await wire.exchange({ peer: "app", response: true });
  const granted = await wire.exchange({ peer: "rival", response: true });
  await wire.call("rival", "release", { lock: granted.lock });
  await wire.call("rival", "release", { lock: granted.lock });

  const grant = await wire.rest("POST /v1/locks", { name: "value", ttl: 60_000 });
  await wire.rest("POST /v1/locks", { name: "value", ttl: 60_000, wait: 0 });
  await wire.rest(`POST /v1/locks/${grant.lock}/renew`, { ttl: 90_000 }, grant.key);
  await wire.rest(`POST /v1/locks/${grant.lock}/verify`, {}, grant.key);
  const { version } = await wire.rest(`GET /v1/locks/${grant.lock}`, undefined, grant.key);
  await wire.rest(`PUT /v1/locks/${grant.lock}/value`, { value: "größe ✓", version }, grant.key);
  await wire.rest(`DELETE /v1/locks/${grant.lock}`, undefined, grant.key);
}

async function recordJobs(wire: Recording): Promise<void> {
  await wire.call("app", "jobPeriod", DAILY);
  await wire.call("app", "registerJob", { name: "job/registered", ...DAILY });
  for (const outcome of ["succeeded", "failed"]) {
    const { lock } = await wire.call("app", "acquire", { name: `job/${outcome}`, kind: "job" });
    await wire.call("app", "startJob", { lock, ...DAILY });
    await wire.call("app", "finishJob", {
      lock,
      outcome,
      ...outcome === "failed" &&
        { exitCode: 3, signal: "SIGQUIT", errorType: "OSError", error: "disk full", capture: true },
    });
    await wire.call("app", "release", { lock });
  }
  await wire.call("app", "registerJob", { name: "job/paused", every: 3_600_000 });
  await wire.rest("POST /v1/jobs/pause?name=job/paused");
  await wire.rest("GET /v1/jobs?name=job/failed");
  await wire.call("app", "jobs");
}

/** Leaves one record of each kind. Returns what a holder needs to use its locks after a restart. */
async function recordLocks(wire: Recording) {
  const hello = (name: string) =>
    wire.call(name, "hello", { version: 1, client: { name, host: "app1" }, grace: DAY_MS });
  const { session, secret } = await hello("app");
  await hello("rival");
  await wire.call("cron", "hello", { version: 1, grace: DAY_MS, defaultGrace: true, jobsOnly: true });
  await wire.call("cron", "acquire", { name: "cron", kind: "job" });
  await recordPassingLocks(wire);
  await recordJobs(wire);
  const minimum = await wire.call("app", "acquire", { name: "minimum", atLeast: DAY_MS });
  await wire.call("app", "release", { lock: minimum.lock });
  const held = await wire.call("app", "acquire", {
    name: "held",
    reason: "rebill",
    labels: { team: "billing" },
  });
  // This write is large enough to be compressed in etcd.
  await wire.call("app", "set", { lock: held.lock, value: "\u0001".repeat(400) });
  await wire.call("app", "acquire", { names: ["shared/a", "shared/b"], mode: "PR", maxHold: DAY_MS });
  await wire.call("app", "acquire", { name: "pool", slots: 2 });
  await wire.call("app", "acquire", { name: "tree", tree: true });
  await wire.call("rival", "setLimit", { name: "limited", limit: 5 });
  await wire.call("rival", "clearLimit", { name: "limited" });
  await wire.rest("PUT /v1/limit", { name: "limited", limit: 7 });
  await wire.rest("DELETE /v1/limit?name=limited");
  await wire.call("rival", "setLimit", { name: "limited", limit: 0 });
  await wire.call("app", "acquire", { name: "limited", slots: 2, wait: 0 });
  await wire.call("app", "who", { name: "limited" });
  await wire.wait("rival", { name: "held", reason: "second" });
  await wire.wait("rival", { name: "held", reason: "first", priority: 5 });
  const lease = { name: "lease", key: "lease-key-0123456789" };
  const { token } = await wire.call("app", "lease", { ...lease, ttl: DAY_MS });
  const attemptIds = ["replaced", "current"];
  let attempt: RawMessage;
  for (const attemptId of attemptIds) {
    attempt = await wire.call("app", "startAttempt", { ...lease, token, attempt: 2, attemptId });
  }
  await wire.rest("GET /v1/who?name=held");
  await wire.rest("GET /v1/names?prefix=shared/");
  await wire.call("app", "list", { prefix: "pool" });
  await wire.call("app", "explain", { name: "held" });
  return {
    resume: { session, secret },
    held: { lock: held.lock, token: held.token },
    lease: { ...lease, token: attempt.token },
    attemptIds,
    limit: 0,
  };
}

/** Leaves what a transcript cannot replay: a resumed session, and keys that the server has derived. */
async function recordSequel(daemon: DaemonAddress, peers: Peers, resume: object) {
  const wire = new Recording(peers);
  for (const name of ["earlier", "later"]) {
    await wire.call(name, "hello", { version: 1, client: { name, host: "app1" } });
    await wire.wait(name, { name: "minimum", supersede: true });
  }
  await wire.call("later", "bye");
  const resumeId = 90;
  await wire.exchange({
    peer: "resumed",
    request: { id: resumeId, op: "hello", version: 1, resume },
    response: true,
  });
  const rest = new RestPeer(daemon);
  const retry = { body: { name: "retried", ttl: DAY_MS }, headers: { "idempotency-key": "first-try" } };
  const { key, token } = await rest.acquire(retry.body, retry);
  const doubleDutchKey = (await rest.request("GET /getLock/dutch/86400")).body;
  return { resumeId, retried: { request: retry, key, token }, doubleDutchKey };
}

/** Fills a store. `holder` has what the clients need to use their locks after a restart. */
export async function runScenario(daemon: DaemonAddress, peers: Peers) {
  const wire = new Recording(peers);
  const locks = await recordLocks(wire);
  const sequel = await recordSequel(daemon, peers, locks.resume);
  return { exchanges: wire.exchanges, holder: { ...locks, sequel } };
}
