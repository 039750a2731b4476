/**
 * Calls every operation of every interface without permission, and checks that it is refused and changes
 * nothing. An operation or route that has no case here fails the test.
 *
 * Each interface sorts its operations into three groups:
 *
 * - `guarded` operations require a permission.
 * - `ownLocksOnly` operations need none, because they reach only the caller's locks. A subject with every
 *   permission tries them on another subject's lock, whose id, key and token it knows.
 * - `exempt` operations need none, for the stated reason.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Operation } from "../../client/protocol/messages.ts";
import { OPERATIONS } from "../../client/protocol/operations.ts";
import type { Verb } from "../../server/api/compat/godistlock.ts";
import { COMMAND } from "../../server/api/compat/original.ts";
import { createApp } from "../../server/api/rest/routes.ts";
import type { Permission } from "../../server/auth/access.ts";
import { permissionOf } from "../../server/auth/permissions.ts";
import { ASSETS } from "../../server/web/assets.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { type DaemonFixture, startDaemon } from "../support/daemon/daemon.ts";
import { connectGob, connectJson, type OriginalCommand } from "../support/daemon/original_peer.ts";
import { connectRaw, type RawMessage, type Transport, TRANSPORTS } from "../support/daemon/raw_peer.ts";
import { type RestGrant, type RestOptions, RestPeer } from "../support/daemon/rest_peer.ts";
import { LinePeer } from "./scenario.ts";

const EVERYTHING = "read,acquire,break,admin:*";
const RULES = {
  "owner": EVERYTHING,
  "intruder": EVERYTHING,
  "outsider": "read,acquire,break:elsewhere/*",
  "without-read": "acquire,break,admin:*",
  "without-read-or-monitor": "acquire,break:*",
  "without-acquire": "read,break,admin:*",
  "without-break": "read,acquire,admin:*",
  "without-monitor": "read,acquire,break:*",
  "without-admin": "read,acquire,break,monitor:*",
};
type Subject = keyof typeof RULES;

const HOUR_MS = 3_600_000;
const LEASE = { name: "leased", ttl: HOUR_MS };
const LEASE_KEY = "key-of-the-lease";
const IDEMPOTENCY_KEY = "first-call";
const TERRAFORM_LOCK = { ID: "run-1", Who: "owner@host" };

/** A daemon on which `owner` holds a lock of each kind, and has two jobs. The name "free" is unused. */
class Scene implements AsyncDisposable {
  daemon!: DaemonFixture;
  /** The routes of the daemon's HTTP app. */
  routes: readonly string[] = [];
  /** The lock on "held", which belongs to a connection. */
  held!: { readonly session: string; readonly lock: number; readonly token: number };
  lease!: RestGrant;
  doubleDutchKey!: string;
  #owner!: NativeClient;
  readonly #resources = new AsyncDisposableStack();

  static async open(): Promise<Scene> {
    const scene = new Scene();
    try {
      await scene.#start();
      return scene;
    } catch (error) {
      await scene[Symbol.asyncDispose]();
      throw error;
    }
  }

  async #start(): Promise<void> {
    const daemon = await startDaemon({
      accessKeys: RULES,
      createApp: (context) => {
        const app = createApp(context);
        this.routes = app.routes.map(({ method, path }) => `${method} ${path}`);
        return app;
      },
    });
    this.daemon = this.#resources.use(daemon);
    const owner = this.#owner = this.#resources.use(await connectNative(daemon, "tcp", "owner"));
    for (const name of ["active-job", "paused-job"]) {
      const { lock } = await owner.run({ op: "acquire", name });
      await owner.run({ op: "startJob", lock, every: 24 * HOUR_MS });
      await owner.run({ op: "finishJob", lock, outcome: "succeeded" });
      await owner.run({ op: "release", lock });
    }
    await owner.run({ op: "pauseJob", name: "paused-job" });
    await owner.run({ op: "setLimit", name: "limited", limit: 2 });
    const { lock, token } = await owner.run({ op: "acquire", name: "held", ttl: HOUR_MS });
    this.held = { session: owner.session, lock, token };
    const headers = { "idempotency-key": IDEMPOTENCY_KEY };
    this.lease = await this.#asOwner("POST /v1/locks", { body: LEASE, key: LEASE_KEY, headers });
    this.doubleDutchKey = await this.#asOwner("GET /getLock/dutch/3600");
    await this.#asOwner("LOCK /terraform/state", { body: TERRAFORM_LOCK });
  }

  async #asOwner(line: string, options?: RestOptions): Promise<RawMessage> {
    const { status, body } = await new RestPeer(this.daemon).request(line, withAccessKey("owner", options));
    ok(status < 300, `${line}: ${JSON.stringify(body)}`);
    return body;
  }

  /** Returns what a request could change: holders and waiters with their expiry, jobs and the drain. */
  async state(): Promise<object> {
    const { names } = await this.#owner.run({ op: "list" });
    const { jobs } = await this.#owner.run({ op: "jobs" });
    const { draining } = await this.#owner.run({ op: "status" });
    const { version, value } = await this.#asOwner("GET /v1/lease", { key: LEASE_KEY });
    return {
      names,
      jobs: jobs.map(({ name, pausedAt, runs }: RawMessage) => ({ name, pausedAt, runs })),
      lease: { version, value },
      draining,
    };
  }

  /** Asserts the outcome of a request, and that it has changed nothing. */
  async assertNoEffect(description: string, send: () => Promise<string>, outcome: string): Promise<void> {
    const before = await this.state();
    equal(await send(), outcome, description);
    deepEqual(await this.state(), before, `${description} has changed the state`);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#resources.disposeAsync();
  }
}

interface Case<R> {
  readonly request: R;
  /** The expected outcome. By default it is "DENIED" if the operation is guarded, and else "NOT_HELD". */
  readonly outcome?: string;
}

interface GuardedCase<R> extends Case<R> {
  readonly permission: Permission | "read-or-monitor";
  /** Set if the permission for any name is enough, which `outsider` has. */
  readonly isForAnyName?: true;
}

/** The operations of an interface whose requests have the type `R`. See the module header. */
interface Cases<R> {
  readonly guarded: Readonly<Record<string, GuardedCase<R> | readonly GuardedCase<R>[]>>;
  readonly ownLocksOnly: Readonly<Record<string, Case<R>>>;
  readonly exempt: Readonly<Record<string, string>>;
}

interface Interface<R> {
  operations(scene: Scene): readonly string[];
  cases(scene: Scene): Cases<R>;
  /** Sends a request on a new connection. Returns the error code, or else a summary of the response. */
  send(scene: Scene, subject: Subject, operation: string, request: R): Promise<string>;
}

function requires<R>(
  permission: GuardedCase<R>["permission"],
  request: R,
  more?: Partial<GuardedCase<R>>,
): GuardedCase<R> {
  return { permission, request, ...more };
}

function testInterface<R>(name: string, { operations, cases, send }: Interface<R>): void {
  Deno.test(`[I-10] [P-81] every operation is refused without its permission, and has no effect (${name})`, async () => {
    await using scene = await Scene.open();
    const { guarded, ownLocksOnly, exempt } = cases(scene);
    const covered = Object.keys({ ...guarded, ...ownLocksOnly, ...exempt });
    deepEqual(covered.toSorted(), operations(scene).toSorted(), "every operation needs a case in this file");

    for (const [operation, entry] of Object.entries(guarded)) {
      for (const { permission, request, outcome = "DENIED", isForAnyName } of [entry].flat()) {
        const subjects: Subject[] = isForAnyName
          ? [`without-${permission}`]
          : [`without-${permission}`, "outsider"];
        for (const subject of subjects) {
          await scene.assertNoEffect(
            `${operation} as ${subject}`,
            () => send(scene, subject, operation, request),
            outcome,
          );
        }
      }
    }
  });

  Deno.test(`[I-10] [P-83] operations without a permission cannot touch another subject's locks (${name})`, async () => {
    await using scene = await Scene.open();
    for (const [operation, { request, outcome = "NOT_HELD" }] of Object.entries(cases(scene).ownLocksOnly)) {
      await scene.assertNoEffect(operation, () => send(scene, "intruder", operation, request), outcome);
    }
  });
}

// The native protocol

type NativeClient = Awaited<ReturnType<typeof connectNative>>;

async function connectNative(daemon: DaemonFixture, transport: Transport, subject: Subject) {
  const peer = await connectRaw(daemon, transport, { hello: false });
  let lastId = 0;
  const request = (fields: object) => peer.request({ id: ++lastId, ...fields });
  const run = async (fields: object) => {
    const response = await request(fields);
    ok(response.ok, JSON.stringify(response));
    return response;
  };
  const { session } = await run({ op: "hello", version: 1, accessKey: testAccessKey(subject) });
  return { session, request, run, [Symbol.asyncDispose]: () => peer[Symbol.asyncDispose]() };
}

function nativeCases({ held: { session, lock, token }, lease }: Scene): Cases<object> {
  const leaseReference = { key: LEASE_KEY, name: LEASE.name, token: lease.token };
  return {
    guarded: {
      acquire: [
        requires("acquire", { name: "free" }),
        requires("acquire", { names: ["elsewhere/a", "free"] }),
        requires("acquire", { names: ["elsewhere/a", "free"], any: 1 }),
      ],
      lease: requires("acquire", { name: "free", key: "another-key", ttl: HOUR_MS }),
      who: requires("read", { name: "held" }),
      explain: requires("read", { name: "held" }),
      blockers: requires("read", { prefix: "held" }),
      list: requires("read", { prefix: "held" }),
      watch: requires("read", { prefix: "held" }),
      history: [requires("read", { name: "held" }), requires("read", { name: "held*" })],
      top: requires("read", { name: "held" }),
      overview: requires("read", { name: "held" }),
      jobs: requires("read", { prefix: "active-job" }),
      break: requires("break", { name: "held", token, reason: "test" }),
      registerJob: requires("acquire", { name: "new-job", every: HOUR_MS }),
      pauseJob: requires("break", { name: "active-job" }),
      resumeJob: requires("break", { name: "paused-job" }),
      removeJob: requires("break", { name: "active-job" }),
      setLimit: requires("break", { name: "limited", limit: 0 }),
      clearLimit: requires("break", { name: "limited" }),
      sessions: requires("admin", {}),
      kick: requires("admin", { session, reason: "test" }),
      status: requires("monitor", {}),
      health: requires("monitor", {}),
      addServer: requires("admin", { server: "a" }),
      removeServer: requires("admin", { server: "a" }),
      resumeGrants: requires("admin", {}),
      backup: requires("admin", { offset: 0 }),
      restore: requires("admin", { offset: 0, data: "" }),
      drain: requires("admin", {}),
    },
    ownLocksOnly: {
      release: { request: { lock } },
      convert: { request: { lock, mode: "NL" } },
      renew: { request: { lock, ttl: 1_000 } },
      verify: { request: { lock } },
      markFailed: { request: { lock } },
      set: { request: { lock, value: "forged" } },
      startJob: { request: { lock, every: HOUR_MS } },
      finishJob: { request: { lock, outcome: "failed" } },
      cancel: { request: { request: lock }, outcome: "was ended" },
      startAttempt: { request: { ...leaseReference, attempt: 1 } },
      getLease: { request: leaseReference },
      renewLease: { request: { ...leaseReference, ttl: 2 * HOUR_MS } },
      releaseLease: { request: leaseReference },
    },
    exempt: {
      hello: "It authenticates. permissions_test.ts covers resuming another subject's session.",
      ping: "It concerns only the caller's connection.",
      bye: "It ends only the caller's session.",
      jobPeriod: "It only evaluates the schedule in the request.",
    },
  };
}

function nativeInterface(transport: Transport): Interface<object> {
  return {
    operations: () => Object.keys(OPERATIONS),
    cases: nativeCases,
    async send({ daemon }, subject, op, fields) {
      await using client = await connectNative(daemon, transport, subject);
      const { error, was } = await client.request({ op, ...fields });
      return error?.code ?? (was ? `was ${was}` : "ok");
    },
  };
}

for (const transport of TRANSPORTS) testInterface(`native, ${transport}`, nativeInterface(transport));

Deno.test("[P-81] each native operation is tested with the permission that its schema declares", async () => {
  await using scene = await Scene.open();
  const { guarded } = nativeCases(scene);
  for (const op of Object.keys(OPERATIONS) as Operation[]) {
    const [tested] = [guarded[op]].flat();
    equal(tested?.permission, permissionOf(op), op);
  }
});

// REST, Terraform and DoubleDutch

/** A request for a route. `url` is needed if the route has parameters, and `query` is appended. */
interface HttpCall extends RestOptions {
  readonly url?: string;
  readonly query?: string;
}

function withAccessKey(subject: string | undefined, options: RestOptions = {}): RestOptions {
  if (subject === undefined) return options;
  return { ...options, headers: { ...options.headers, authorization: `Bearer ${testAccessKey(subject)}` } };
}

function openRoute(
  { daemon }: Scene,
  subject: string | undefined,
  route: string,
  call: HttpCall,
): Promise<Response> {
  const [method, path] = route.split(" ");
  const line = `${method} ${call.url ?? path}${call.query ? `?${call.query}` : ""}`;
  return new RestPeer(daemon).open(line, withAccessKey(subject, call));
}

async function sendHttp(scene: Scene, subject: Subject, route: string, call: HttpCall): Promise<string> {
  const response = await openRoute(scene, subject, route, call);
  const { status, headers } = response;
  if (headers.get("content-type") === "text/event-stream") {
    await response.body?.cancel();
    return "an event stream";
  }
  const text = await response.text();
  if (!headers.get("content-type")?.includes("json")) return `${status} ${text}`;
  // DoubleDutch has its code at the start of `error`.
  const { error, code = error?.split(":")[0], locks } = JSON.parse(text);
  equal(status === 403, code === "DENIED", `${route}: ${status} ${text}`);
  return code ?? (locks ? `${locks.length} locks` : `${status} ${text}`);
}

function guardedRoutes({ held: { session, token } }: Scene): Cases<HttpCall>["guarded"] {
  const forceUnlock = { url: "/terraform/state", body: {} };
  return {
    "POST /v1/locks": [
      requires("acquire", { body: { name: "free" } }),
      requires("acquire", { body: { names: ["elsewhere/a", "free"] } }),
    ],
    "GET /v1/who": requires("read", { query: "name=held" }),
    "GET /v1/explain": requires("read", { query: "name=held" }),
    "GET /v1/blockers": requires("read", { query: "prefix=held" }),
    "GET /v1/names": requires("read", { query: "prefix=held" }),
    "GET /v1/events": requires("read", { query: "prefix=held" }),
    "GET /v1/history": requires("read", { query: "name=held" }),
    "GET /v1/overview": requires("read", { query: "name=held" }),
    "GET /v1/top": requires("read", { query: "name=held" }),
    "GET /v1/jobs": requires("read", { query: "prefix=active-job" }),
    "GET /metrics": requires("read-or-monitor", {}, { isForAnyName: true }),
    "POST /v1/break": requires("break", { body: { name: "held", token, reason: "test" } }),
    "POST /v1/jobs/pause": requires("break", { query: "name=active-job" }),
    "POST /v1/jobs/resume": requires("break", { query: "name=paused-job" }),
    "DELETE /v1/jobs": requires("break", { query: "name=active-job" }),
    "PUT /v1/limit": requires("break", { body: { name: "limited", limit: 0 } }),
    "DELETE /v1/limit": requires("break", { query: "name=limited" }),
    "GET /v1/status": requires("monitor", {}),
    "GET /v1/statistics": requires("monitor", {}),
    "GET /v1/health": requires("monitor", {}),
    "GET /v1/sessions": requires("admin", {}),
    "POST /v1/kick": requires("admin", { body: { session, reason: "test" } }),
    "POST /v1/drain": requires("admin", {}),
    "LOCK /terraform/*": requires("acquire", { url: "/terraform/free", body: TERRAFORM_LOCK }),
    "UNLOCK /terraform/*": [requires("read", forceUnlock), requires("break", forceUnlock)],
    "GET /getLock/:name/:lifetime?": requires(
      "acquire",
      { url: "/getLock/free/60" },
      { outcome: "403 false" },
    ),
    "GET /getlock": requires("acquire", { query: "lockname=free&lifetime=60" }),
    "GET /status": requires("read", {}, { outcome: "0 locks" }),
  };
}

function httpCases(scene: Scene): Cases<HttpCall> {
  const { lease: { lock, token, version }, doubleDutchKey } = scene;
  const key = LEASE_KEY;
  const byId = (suffix: string, body?: object) => ({
    request: { url: `/v1/locks/${lock}${suffix}`, key, body },
    outcome: "DENIED",
  });
  const byKey = { request: { key, query: `name=${LEASE.name}&token=${token}` } };
  const assets = [...ASSETS.keys()].map((path) => [`GET ${path}`, "The web UI's files contain no data."]);
  return {
    guarded: guardedRoutes(scene),
    ownLocksOnly: {
      "GET /v1/locks/:lock": byId(""),
      "DELETE /v1/locks/:lock": byId(""),
      "POST /v1/locks/:lock/renew": byId("/renew", { ttl: 2 * HOUR_MS }),
      "POST /v1/locks/:lock/convert": byId("/convert", { mode: "NL", version }),
      "POST /v1/locks/:lock/verify": byId("/verify", {}),
      "PUT /v1/locks/:lock/value": byId("/value", { value: "forged", version }),
      "POST /v1/locks/:lock/start": byId("/start", { every: HOUR_MS }),
      "POST /v1/locks/:lock/finish": byId("/finish", { outcome: "failed" }),
      "GET /v1/lease": byKey,
      "DELETE /v1/lease": byKey,
      "POST /v1/lease/cancel": byKey,
      "POST /v1/lease/attempt": { request: { key, body: { name: LEASE.name, attempt: 1 } } },
      "POST /v1/lease/renew": { request: { key, body: { name: LEASE.name, ttl: 2 * HOUR_MS } } },
      "UNLOCK /terraform/*": { request: { url: "/terraform/state", body: TERRAFORM_LOCK } },
      "GET /releaseLock/:name/:key": {
        request: { url: `/releaseLock/dutch/${doubleDutchKey}` },
        outcome: "200 false",
      },
      "DELETE /releaselock": {
        request: { query: `lockname=dutch&token=${doubleDutchKey}` },
        outcome: "BAD_REQUEST",
      },
    },
    exempt: {
      "POST /v1/jobs/period": "It only evaluates the schedule in the request.",
      "GET /v1/access": "It only describes the caller.",
      "GET /v1/openapi.json": "The document is the same on every server.",
      "GET /livez": "Probes send no credentials.",
      "GET /readyz": "Probes send no credentials.",
      ...Object.fromEntries(assets),
    },
  };
}

testInterface("HTTP", { operations: ({ routes }) => routes, cases: httpCases, send: sendHttp });

Deno.test("[H-21] [P-80] every route that concerns locks requires a valid access key", async () => {
  await using scene = await Scene.open();
  const { guarded, ownLocksOnly } = httpCases(scene);
  const before = await scene.state();

  for (const [route, entry] of Object.entries({ ...ownLocksOnly, ...guarded })) {
    for (const subject of [undefined, "unknown"]) {
      const response = await openRoute(scene, subject, route, [entry].flat()[0]!.request);
      const text = await response.text();
      equal(response.status, 401, route);
      if (/\/(get|release)Lock\//.test(route)) equal(text, "false", route);
      else ok(text.includes("UNAUTHENTICATED"), route);
      if (route.includes(" /v1/")) equal(response.headers.get("www-authenticate"), "Bearer", route);
    }
  }

  deepEqual(await scene.state(), before);
});

// Requests that would return a lease that their key already has

Deno.test("[P-81] [P-112] [H-9] a key cannot join or retry its lease once the permission is withdrawn", async () => {
  await using scene = await Scene.open();
  await scene.daemon.replaceAccessKeys({ ...RULES, owner: "read,break,admin:* acquire:elsewhere/*" });
  const longer = { ...LEASE, ttl: 2 * HOUR_MS };
  const assertDenied = (description: string, send: () => Promise<string>) =>
    scene.assertNoEffect(description, send, "DENIED");

  for (const transport of TRANSPORTS) {
    const lease = (fields: object) =>
      nativeInterface(transport).send(scene, "owner", "lease", { key: LEASE_KEY, ...fields });
    await assertDenied(`a join on ${transport}`, () => lease(longer));
    await assertDenied(`a retry on ${transport}`, () => lease({ ...LEASE, idempotencyKey: IDEMPOTENCY_KEY }));
  }
  const post = (call: HttpCall) => sendHttp(scene, "owner", "POST /v1/locks", { key: LEASE_KEY, ...call });
  await assertDenied("a join over REST", () => post({ body: longer }));
  await assertDenied(
    "a retry over REST",
    () => post({ body: LEASE, headers: { "idempotency-key": IDEMPOTENCY_KEY } }),
  );
  const relock = { url: "/terraform/state", body: TERRAFORM_LOCK };
  await assertDenied("a retry by Terraform", () => sendHttp(scene, "owner", "LOCK /terraform/*", relock));
});

Deno.test("[P-81] [P-112] joining a lease needs the permission for every name in the request", async () => {
  await using scene = await Scene.open();
  await scene.daemon.replaceAccessKeys({ ...RULES, owner: `read,break,admin:* acquire:${LEASE.name}` });
  const request = { key: LEASE_KEY, names: [LEASE.name, "free"], any: 1, ttl: 2 * HOUR_MS };

  await scene.assertNoEffect(
    "a join",
    () => nativeInterface("tcp").send(scene, "owner", "lease", request),
    "DENIED",
  );
});

// GoDistLock

const VERBS: Readonly<Record<Verb, true>> = {
  AUTH: true,
  HELLO: true,
  ON: true,
  TRY: true,
  OFF: true,
  REFRESH: true,
  IS: true,
  STATS: true,
};

testInterface<string>("GoDistLock", {
  operations: () => Object.keys(VERBS),
  cases: ({ held }) => ({
    guarded: {
      ON: requires("acquire", "free 60000"),
      TRY: requires("acquire", "free 60000"),
      IS: requires("read", "held"),
      // The statistics about other clients, `sessions` and `locks`, are left out.
      STATS: requires("monitor", "", { outcome: "version guarantee draining own-locks own-waits" }),
    },
    ownLocksOnly: {
      OFF: { request: "held", outcome: "NO" },
      REFRESH: { request: `held ${held.token} 1000`, outcome: "NO" },
    },
    exempt: { AUTH: "It authenticates.", HELLO: "It returns only the caller's session id." },
  }),
  async send({ daemon }, subject, verb, fields) {
    using peer = new LinePeer(await Deno.connect({ port: daemon.tcpPort }));
    const send = (...words: string[]) => peer.send(peer.encode(`${words.join(" ").trim()} nonce`), "whole");
    const receive = async () => {
      const [type = "", _nonce, detail = ""] = (await peer.receive())?.split(" ") ?? [];
      return { type, detail };
    };
    await send("AUTH", testAccessKey(subject));
    equal((await receive()).type, "OK");
    await send(verb, fields);
    const statistics: string[] = [];
    for (;;) {
      const { type, detail } = await receive();
      if (type === "STATSEND") return statistics.join(" ");
      if (type !== "STATS") return type === "ERR" ? detail : type;
      statistics.push(detail);
    }
  },
});

// The original distrilock

for (const encoding of ["JSON", "gob"]) {
  // This protocol tells the caller whether another session has the lock, which requires the read permission.
  const heldByOther = { request: "held", outcome: "failed" };
  testInterface<string>(`the original distrilock, ${encoding}`, {
    operations: () => Object.keys(COMMAND),
    cases: () => ({
      guarded: {
        acquire: requires("acquire", "free"),
        peek: requires("read", "held"),
        release: requires("read", "held"),
        verify: requires("read", "held"),
      },
      ownLocksOnly: { release: heldByOther, verify: heldByOther },
      exempt: {},
    }),
    async send({ daemon }, subject, command, name) {
      // A gob client cannot send an access key.
      if (encoding === "gob") await daemon.replaceAccessKeys({ ...RULES, anonymous: RULES[subject] });
      using peer =
        await (encoding === "gob" ? connectGob(daemon) : connectJson(daemon, testAccessKey(subject)));
      const [result = "", code = ""] = (await peer.request(command as OriginalCommand, name)).split(": ");
      return result === "internal error" ? code : result;
    },
  });
}
