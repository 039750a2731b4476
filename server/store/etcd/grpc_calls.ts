/**
 * The etcd gRPC client. It uses one member at a time and fails over to the next, aborting all calls and
 * streams to the failed member. A stalled member is detected by the first call that times out. While a watch
 * is open, periodic probes ensure that there is such a call.
 *
 * Sources: etcd API reference (https://etcd.io/docs/v3.5/learning/api/), gRPC status codes
 * (https://grpc.io/docs/guides/status-codes/).
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { type CallOptions, Code, ConnectError, createClient, type Interceptor } from "@connectrpc/connect";
import { createGrpcTransport, Http2SessionManager } from "@connectrpc/connect-node";
import type { ClientHttp2Stream, Http2Session } from "node:http2";
import { DenoTlsStream } from "../../../client/transport/deno_tls.ts";
import { assert } from "../../runtime/assert.ts";
import {
  type Branch,
  type Change,
  type ChangeListener,
  type Comparison,
  type EndpointStatus,
  type Entry,
  type EtcdCalls,
  EtcdFault,
  type FaultReason,
  type KeepAliveListener,
  type KeepAliveStream,
  type MemberStatus,
  type Operation,
  type OperationResult,
  type Outcome,
  type Page,
  type PageQuery,
  type Transaction,
} from "./calls.ts";
import {
  AlarmType,
  Auth,
  Cluster,
  Compare_CompareResult as Result,
  Compare_CompareTarget as Target,
  CompareSchema,
  Event_EventType,
  type KeyValue,
  KV,
  Lease,
  type LeaseKeepAliveRequest,
  Maintenance,
  type Member,
  RequestOpSchema,
  type ResponseHeader,
  type ResponseOp,
  TxnRequestSchema,
  type TxnResponse,
  Watch,
  type WatchRequest,
  type WatchResponse,
} from "./gen/etcd_pb.ts";

/** PEM-encoded credentials. `cert` and `key` must be given together. */
export interface TlsCredentials {
  readonly ca?: string | undefined;
  readonly cert?: string | undefined;
  readonly key?: string | undefined;
}

/** The addresses and credentials of a cluster. */
export interface ClusterOptions {
  /** `http://host:2379` or `https://…`, one for each member. */
  readonly endpoints: readonly string[];
  /** Returns the credentials for a new connection. */
  readonly tls?: () => TlsCredentials;
  /** Sets TCP_NODELAY on the TLS connection with this local port. Deno has no API for that. */
  readonly tune?: (port: number) => void;
  /** `password` is called for each login. */
  readonly user?: { readonly name: string; readonly password: () => string };
  /** Timeout of one call. */
  readonly callMs: number;
}

/** Implements {@link EtcdCalls} against a real cluster. */
export class GrpcCalls implements EtcdCalls {
  readonly #endpoints: Endpoints;
  readonly #identity: ClusterIdentity;
  readonly #callMs: number;
  /** The number of calls started, used to detect idleness. */
  #calls = 0;

  /** `onReplaced` is called when the cluster was replaced by another one. */
  constructor(options: ClusterOptions, onReplaced: (fault: EtcdFault) => void = () => {}) {
    assert(options.endpoints.length > 0, "a cluster has at least one endpoint");
    this.#endpoints = new Endpoints(options);
    this.#callMs = options.callMs;
    this.#identity = new ClusterIdentity((fault) => {
      // Abort the streams too, because their events would come from the wrong cluster.
      this.#endpoints.disconnect();
      onReplaced(fault);
    });
  }

  transact(transaction: Transaction): Promise<Outcome> {
    return this.#call(async ({ kv }, options) => {
      const since = this.#identity.revision;
      const response = await kv.txn(create(TxnRequestSchema, txnInit(transaction)), options);
      this.#identity.check(response.header, since);
      return { ...branchOf(response), revision: Number(response.header?.revision ?? 0n) };
    });
  }

  list({ key, end, revision = 0, limit }: PageQuery): Promise<Page> {
    const range = { ...rangeInit({ key, end }), revision: BigInt(revision), limit: BigInt(limit) };
    return this.#callAnyMember(async ({ kv }, options) => {
      const since = this.#identity.revision;
      const { header, kvs, more } = await kv.range(range, options);
      this.#identity.check(header, since);
      return { entries: kvs.map(entryOf), revision: Number(header?.revision ?? 0n), more };
    });
  }

  grantLease(id: number, ttlS: number): Promise<"created" | "existed"> {
    return this.#callAnyMember(async ({ lease }, options) => {
      try {
        await lease.leaseGrant({ ID: BigInt(id), TTL: BigInt(ttlS) }, options);
        return "created";
      } catch (error) {
        // Lease ids are random, so an existing lease must come from this daemon's earlier attempt.
        if (codeOf(error) !== Code.FailedPrecondition || !/lease already exists/.test(String(error))) {
          throw error;
        }
        return "existed";
      }
    });
  }

  revokeLease(id: number): Promise<void> {
    return this.#callAnyMember(async ({ lease }, options) => {
      try {
        await lease.leaseRevoke({ ID: BigInt(id) }, options);
      } catch (error) {
        if (codeOf(error) !== Code.NotFound) throw error;
      }
    });
  }

  keepAlive(listener: KeepAliveListener): KeepAliveStream {
    const requests = new AsyncQueue<LeaseKeepAliveRequest>();
    const endpoint = this.#endpoints.current;
    const close = this.#stream(endpoint, listener, requests, async (signal) => {
      for await (const { ID, TTL, header } of endpoint.lease.leaseKeepAlive(requests, { signal })) {
        this.#identity.check(header);
        listener.renewed(Number(ID), Number(TTL));
      }
    });
    return {
      renew: (lease) => requests.push({ ID: BigInt(lease) } as LeaseKeepAliveRequest),
      close,
      abandon: () => {
        close();
        this.#endpoints.failOver(endpoint);
      },
    };
  }

  watch(
    { key, end, from = 0 }: { readonly key: string; readonly end: string; readonly from?: number },
    listener: ChangeListener,
  ): Disposable {
    const requests = new AsyncQueue<WatchRequest>();
    const value = { ...rangeInit({ key, end }), startRevision: BigInt(from), progressNotify: true };
    const endpoint = this.#endpoints.current;
    requests.push({ requestUnion: { case: "createRequest", value } } as WatchRequest);
    const close = this.#stream(endpoint, listener, requests, async (signal) => {
      const read = () => this.list({ key, end: `${key}\0`, limit: 1 });
      using _probing = this.#probeWhenIdle(read);
      for await (const response of endpoint.watch.watch(requests, { signal })) {
        const { created, canceled, compactRevision, cancelReason, header } = response;
        const revision = Number(header?.revision ?? 0n);
        this.#identity.check(header);
        // Either the member is lagging, or the cluster was reset and a watch on a future revision would stay
        // silent for a long time. A linearizable read detects the reset.
        if (created && revision < from - 1) await read();
        if (canceled && compactRevision > 0n) {
          const message = `etcd has compacted its history up to revision ${compactRevision}`;
          throw new EtcdFault(message, { ambiguous: false, reason: "compacted" });
        }
        if (canceled) throw faultOfWatch(cancelReason);
        if (created) listener.started(revision);
        else listener.changed(changesOf(response));
      }
    });
    return { [Symbol.dispose]: close };
  }

  async status(): ReturnType<EtcdCalls["status"]> {
    // Log in through any reachable member. If there is none, each endpoint's error is reported below.
    await this.#callAnyMember(() => Promise.resolve()).catch(() => {});
    return await Promise.all(this.#endpoints.all.map(async (endpoint) => {
      const { url, maintenance } = endpoint;
      try {
        this.#identity.check();
        const status = await this.#endpoints.callAuthenticated((options) => maintenance.status({}, options));
        const { header, version, dbSize, dbSizeInUse, leader, errors } = status;
        return {
          endpoint: url,
          clusterId: (header?.clusterId ?? 0n).toString(16),
          version,
          dbBytes: Number(dbSize),
          dbBytesInUse: Number(dbSizeInUse),
          revision: Number(header?.revision ?? 0n),
          hasLeader: leader !== 0n,
          errors,
        } satisfies MemberStatus;
      } catch (error) {
        const fault = faultOf(error, url);
        return fault.reason === "denied" ? await this.#probe(endpoint) : { endpoint: url, fault };
      }
    }));
  }

  /**
   * Checks a member without `Status`. An empty transaction requires no permission and is served locally. With
   * the `hasleader` header, a member that has no leader rejects the transaction as unavailable.
   */
  async #probe({ url, kv }: Endpoint): Promise<EndpointStatus> {
    const send = (headers: HeadersInit) =>
      this.#endpoints.callAuthenticated((options) => kv.txn({}, { ...options, headers }));
    try {
      const { header } = await send({});
      const hasLeader = await send({ hasleader: "true" }).then(() => true, (error) => {
        if (codeOf(error) === Code.Unavailable) return false;
        throw error;
      });
      return { endpoint: url, clusterId: (header?.clusterId ?? 0n).toString(16), hasLeader };
    } catch (error) {
      return { endpoint: url, fault: faultOf(error, url) };
    }
  }

  isFull(): Promise<boolean> {
    return this.#callAnyMember(async ({ maintenance }, options) => {
      const { alarms } = await maintenance.alarm({}, options);
      return alarms.some(({ alarm }) => alarm === AlarmType.NOSPACE);
    });
  }

  /** Whether a user is configured but etcd had authentication disabled at the last login. */
  get isUserIgnored(): boolean {
    return this.#endpoints.isUserIgnored;
  }

  close(): void {
    this.#endpoints.close();
  }

  /**
   * Runs `call` as a probe whenever the client is idle. A member with a stalled disk still responds to pings
   * and renews leases, but delivers no watch events, so grants and breaks would go unnoticed.
   */
  #probeWhenIdle(call: () => Promise<unknown>): Disposable {
    let seen = this.#calls;
    const timer = setInterval(() => {
      const isQuiet = seen === this.#calls;
      seen = this.#calls;
      // A failed probe triggers failover, and the watch then reports the error.
      if (isQuiet) call().catch(() => {});
    }, this.#callMs / 2);
    return { [Symbol.dispose]: () => clearInterval(timer) };
  }

  /** Calls the current member, without retrying. */
  async #call<T>(ask: Call<T>): Promise<T> {
    this.#calls++;
    this.#identity.check();
    return await this.#endpoints.callCurrent(ask);
  }

  /** Tries each member in turn. Only for idempotent calls. */
  async #callAnyMember<T>(ask: Call<T>): Promise<T> {
    for (let left = this.#endpoints.all.length;; left--) {
      try {
        return await this.#call(ask);
      } catch (error) {
        const isLast = left <= 1 || this.#endpoints.signal.aborted;
        if (!(error instanceof EtcdFault) || !error.ambiguous || isLast) throw error;
      }
    }
  }

  /** Runs a stream and notifies the listener when it terminates. The returned function closes it silently. */
  #stream(
    endpoint: Endpoint,
    listener: { ended(fault: EtcdFault): void },
    requests: AsyncQueue<unknown>,
    run: (signal: AbortSignal) => Promise<void>,
  ): () => void {
    const abort = new AbortController();
    const signal = AbortSignal.any([abort.signal, this.#endpoints.signal]);
    const runToEnd = async () => {
      try {
        await this.#endpoints.login();
        this.#identity.check();
        await run(signal);
        throw new EtcdFault(`${endpoint.url} closed the stream`, { ambiguous: true, reason: "failed" });
      } catch (error) {
        if (signal.aborted) return;
        const fault = faultOf(error, endpoint.url);
        if (fault.ambiguous) this.#endpoints.failOver(endpoint);
        if (isStaleLogin(error)) await this.#endpoints.login(true).catch(() => {});
        listener.ended(fault);
      }
    };
    void runToEnd();
    return () => {
      requests.end();
      abort.abort();
    };
  }
}

/** One member of a cluster. */
export interface ClusterMember {
  /** In hexadecimal, as in etcd's tools. */
  readonly id: string;
  /** Empty until the member has started for the first time. */
  readonly name: string;
  readonly peerUrls: readonly string[];
}

/** The calls of {@link GrpcMembership}. */
export type Membership = Pick<GrpcMembership, "list" | "add" | "remove">;

/**
 * Reads and changes cluster membership. Every call resolves, or rejects with an {@link EtcdFault}, within the
 * call timeout. Source: https://etcd.io/docs/v3.5/op-guide/runtime-configuration/
 */
export class GrpcMembership implements Disposable {
  readonly #endpoints: Endpoints;

  constructor(options: ClusterOptions) {
    this.#endpoints = new Endpoints(options);
  }

  async list(): Promise<readonly ClusterMember[]> {
    const call = this.#endpoints.callCurrent(({ cluster }, options) => cluster.memberList({}, options));
    return (await call).members.map(memberOf);
  }

  /** Adds a voting member; resolves to all members. */
  async add(peerUrl: string): Promise<readonly ClusterMember[]> {
    const request = { peerURLs: [peerUrl] };
    const call = this.#endpoints.callCurrent(({ cluster }, options) => cluster.memberAdd(request, options));
    return (await call).members.map(memberOf);
  }

  async remove(id: string): Promise<void> {
    const request = { ID: BigInt(`0x${id}`) };
    await this.#endpoints.callCurrent(({ cluster }, options) => cluster.memberRemove(request, options));
  }

  [Symbol.dispose](): void {
    this.#endpoints.close();
  }
}

function memberOf({ ID, name, peerURLs }: Member): ClusterMember {
  return { id: ID.toString(16), name, peerUrls: peerURLs };
}

/**
 * Interval for pings to a member with open streams, in milliseconds. etcd closes connections that ping more
 * often than every 5 s (its `--grpc-keepalive-min-time`).
 */
const PING_INTERVAL_MS = 6_000;
/**
 * Idle timeout of a connection. Members other than the current one are rarely called, and reconnecting is
 * safer than reusing a connection that may have died.
 */
const IDLE_MS = 100;

type Endpoint = ReturnType<typeof endpointOf>;
type Call<T> = (endpoint: Endpoint, options: CallOptions) => Promise<T>;

/** Creates the connection and the service clients for one member. */
function endpointOf(url: string, options: ClusterOptions, interceptors: Interceptor[]) {
  const createConnection = (target: URL) =>
    new DenoTlsStream(() => connectSecurely(target, options)).on("error", (error) => TLS_ERRORS.add(error));
  const secured = url.startsWith("https:") ? { createConnection } : {};
  const pings = {
    pingIntervalMs: PING_INTERVAL_MS,
    pingTimeoutMs: options.callMs,
    idleConnectionTimeoutMs: IDLE_MS,
  };
  const connection = new Http2Sessions(url, pings, secured);
  const transport = createGrpcTransport({ baseUrl: url, sessionManager: connection, interceptors });
  return {
    url,
    connection,
    auth: createClient(Auth, transport),
    cluster: createClient(Cluster, transport),
    kv: createClient(KV, transport),
    lease: createClient(Lease, transport),
    maintenance: createClient(Maintenance, transport),
    watch: createClient(Watch, transport),
  };
}

/** Opens a TLS connection to a member with freshly loaded credentials. */
async function connectSecurely(
  { hostname, port }: URL,
  { tls, tune }: ClusterOptions,
): Promise<Deno.TlsConn> {
  const { ca, cert, key } = tls?.() ?? {};
  const connection = await Deno.connectTls({
    hostname: hostname.replace(/^\[|\]$/g, ""),
    port: Number(port || 443),
    alpnProtocols: ["h2"],
    caCerts: ca === undefined ? [] : [ca],
    ...(cert !== undefined && key !== undefined && { cert, key }),
  });
  tune?.(connection.localAddr.port);
  return connection;
}

/** Tracks the current member and the authentication token. */
class Endpoints {
  readonly all: readonly Endpoint[];
  readonly #options: ClusterOptions;
  readonly #ended = new AbortController();
  #index = 0;
  /** Empty if etcd had authentication disabled at the last login. */
  #token: string | undefined;
  /** The password of the last login. */
  #password: string | undefined;
  #login: Promise<void> | undefined;

  constructor(options: ClusterOptions) {
    this.#options = options;
    const interceptors: Interceptor[] = [(next) => (request) => {
      if (this.#token) request.header.set("token", this.#token);
      // With this header, a member that loses its leader closes the stream instead of going silent.
      if (request.stream) request.header.set("hasleader", "true");
      return next(request);
    }];
    // Adding the same listener again is a no-op, so multiple clients register it only once.
    globalThis.addEventListener("error", ignoreLostConnections);
    this.all = options.endpoints.map((url) => endpointOf(url, options, interceptors));
  }

  /** Aborted when the client is closed. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  get isUserIgnored(): boolean {
    return this.#token === "";
  }

  /** The member in use. */
  get current(): Endpoint {
    return this.all[this.#index] as Endpoint;
  }

  /** Calls the current member once. After an ambiguous failure, the next call goes to another member. */
  async callCurrent<T>(ask: Call<T>): Promise<T> {
    const endpoint = this.current;
    try {
      return await this.callAuthenticated((options) => ask(endpoint, options));
    } catch (error) {
      const fault = faultOf(error, endpoint.url);
      if (fault.ambiguous) this.failOver(endpoint);
      throw fault;
    }
  }

  /** Makes an authenticated call. If the token is no longer valid, logs in again and retries once. */
  async callAuthenticated<T>(ask: (options: CallOptions) => Promise<T>): Promise<T> {
    const options = { timeoutMs: this.#options.callMs, signal: this.signal };
    await this.login();
    const { isUserIgnored } = this;
    try {
      return await ask(options);
    } catch (error) {
      // Authentication may have been enabled since the last login. Without a token, etcd then treats the
      // certificate's common name as the user, and denies permission.
      const needsLogin = isUserIgnored && codeOf(error) === Code.PermissionDenied;
      if (!needsLogin && !isStaleLogin(error)) throw error;
      await this.login(true);
      return await ask(options);
    }
  }

  /** Fails over to the next member, unless another call has already moved on from `failed`. */
  failOver(failed: Endpoint): void {
    if (failed !== this.current) return;
    this.#index = (this.#index + 1) % this.all.length;
    disconnect(failed);
  }

  /** Logs in if a user is configured and there is no token yet. `force` discards the current token. */
  login(force = false): Promise<void> {
    const { user, callMs: timeoutMs } = this.#options;
    if (!user || (this.#token !== undefined && !force)) return Promise.resolve();
    const authenticate = async (password: string) => {
      const call = this.current.auth.authenticate({ name: user.name, password }, { timeoutMs });
      this.#token = await call.then(({ token }) => token, (error) => {
        // Not an error: daemons must be given their credentials before authentication is enabled.
        if (/authentication is not enabled/.test(String(error))) return "";
        throw error;
      });
      this.#password = password;
    };
    const login = async () => {
      this.#token = undefined;
      const [password, previous] = [user.password(), this.#password];
      try {
        await authenticate(password);
      } catch (error) {
        const isRefused = codeOf(error) === Code.InvalidArgument;
        if (!isRefused || previous === undefined || previous === password) throw error;
        // During a rotation, the password file is updated before etcd is.
        await authenticate(previous);
      }
    };
    return this.#login ??= login().finally(() => this.#login = undefined);
  }

  /** Aborts all calls and streams. Later calls reconnect. */
  disconnect(): void {
    this.all.forEach(disconnect);
  }

  close(): void {
    this.#ended.abort();
    this.disconnect();
  }
}

function disconnect({ connection }: Endpoint): void {
  connection.abort(new ConnectError("the daemon closed its connection to this member", Code.Unavailable));
}

/**
 * Detects that the cluster was restored from a snapshot or recreated at the same addresses. Such a cluster
 * has lost current locks, and would issue tokens below those already granted. The signs are a different
 * cluster id, or a linearizable response with a lower revision than before. A cluster that kept its id and
 * has already passed the old revision goes undetected.
 */
export class ClusterIdentity {
  /** The newest known revision. */
  revision = 0;
  readonly #onReplaced: (fault: EtcdFault) => void;
  #id: bigint | undefined;
  #fault: EtcdFault | undefined;

  /** `onReplaced` is called once. */
  constructor(onReplaced: (fault: EtcdFault) => void) {
    this.#onReplaced = onReplaced;
  }

  /**
   * Checks a response header. Throws an EtcdFault if the cluster was replaced, and on every call after that.
   * For a linearizable response, `since` is the latest revision known before the request was sent.
   */
  check(header?: Pick<ResponseHeader, "clusterId" | "revision">, since = 0): void {
    if (this.#fault) throw this.#fault;
    // A proxy may send no header.
    if (!header || header.clusterId === 0n) return;
    const revision = Number(header.revision);
    const id = this.#id ??= header.clusterId;
    const fault = header.clusterId !== id
      ? `id changed from ${id.toString(16)} to ${header.clusterId.toString(16)}`
      : revision < since
      ? `revision went back from ${since} to ${revision}`
      : undefined;
    this.revision = Math.max(this.revision, revision);
    if (fault === undefined) return;
    const message = `the etcd cluster was replaced or restored from a snapshot: its ${fault}. ` +
      "New fencing tokens may be lower than earlier ones. Restart the daemons once that is safe";
    this.#fault = new EtcdFault(message, { ambiguous: false, reason: "failed" });
    this.#onReplaced(this.#fault);
    throw this.#fault;
  }
}

/** The connection to one member, opened lazily. */
class Http2Sessions extends Http2SessionManager {
  readonly #known = new WeakSet<Http2Session>();

  override async request(
    ...call: Parameters<Http2SessionManager["request"]>
  ): ReturnType<Http2SessionManager["request"]> {
    const stream = await super.request(...call);
    if (stream.session && !this.#known.has(stream.session)) {
      this.#known.add(stream.session);
      deferDestroyOnGoaway(stream.session);
    }
    if (call[1].endsWith("/LeaseKeepAlive")) writeWithoutWaiting(stream);
    return stream;
  }
}

/**
 * Acknowledges writes immediately. connect-node waits for each write, which takes an event loop iteration, so
 * a busy daemon could renew only a few hundred leases per second. Write errors still surface as stream
 * events.
 */
function writeWithoutWaiting(stream: ClientHttp2Stream): void {
  const write = stream.write.bind(stream);
  stream.write = ((chunk: Uint8Array, _encoding: unknown, done: () => void) => {
    const hasRoom = write(chunk);
    done();
    return hasRoom;
  }) as typeof stream.write;
}

/**
 * Defers destroying a connection until its GOAWAY event (RFC 9113 section 6.8) has been handled. A member
 * sends GOAWAY on graceful shutdown. connect-node then destroys an idle connection while Deno is still
 * reading from it, which often crashes the process (Deno 2.9.6).
 */
export function deferDestroyOnGoaway(session: Http2Session): void {
  const { destroy } = session;
  session.prependListener("goaway", () => {
    session.destroy = (...why) => void setTimeout(() => destroy.apply(session, why), 0);
  });
  session.on("goaway", () => void (session.destroy = destroy));
}

/** Errors raised by our TLS connections, so that {@link ignoreLostConnections} can recognize them. */
const TLS_ERRORS = new WeakSet<Error>();

/**
 * Prevents a socket error on a closed connection from terminating the process. The HTTP/2 client has removed
 * its listeners by then, so a failed write or late TLS alert is an uncaught error. Without TLS, such an error
 * can only be recognized by a stack that lies entirely within Deno's socket internals.
 */
function ignoreLostConnections(event: ErrorEvent): void {
  const { stack } = (event.error ?? {}) as { readonly stack?: string };
  const frames = stack?.split("\n").filter((line) => /^\s+at /.test(line)) ?? [];
  const isSocketError = frames.length > 0 &&
    frames.every((frame) => frame.includes("ext:deno_node/internal"));
  if (isSocketError || TLS_ERRORS.has(event.error)) event.preventDefault();
}

/** Status codes that guarantee that the call was not applied. */
const DEFINITE: ReadonlySet<Code> = new Set([
  Code.InvalidArgument,
  Code.NotFound,
  Code.FailedPrecondition,
  Code.ResourceExhausted,
  Code.PermissionDenied,
  Code.Unauthenticated,
  Code.OutOfRange,
  Code.AlreadyExists,
  Code.Unimplemented,
]);

/** Returns the gRPC status code, or undefined for a non-gRPC error. */
function codeOf(error: unknown): Code | undefined {
  return error instanceof ConnectError ? error.code : undefined;
}

/**
 * Whether a call failed because the auth token has expired, or predates a change to users or permissions. For
 * a watch, etcd 3.4 reports only "permission denied".
 */
function isStaleLogin(error: unknown): boolean {
  if (error instanceof EtcdFault) return error.reason === "denied";
  const code = codeOf(error);
  // In etcd 3.4, maintenance calls report these errors with the code Unknown.
  return code === Code.Unauthenticated ||
    ((code === Code.InvalidArgument || code === Code.Unknown) &&
      /invalid auth token|auth store is old|user name is empty/.test(String(error)));
}

/** Builds the fault for a watch that etcd cancelled. */
function faultOfWatch(cancelReason: string): EtcdFault {
  const denied = /permission denied|invalid auth token|auth store is old|user name is empty/.test(
    cancelReason,
  );
  const message = `etcd cancelled the watch: ${cancelReason}`;
  return new EtcdFault(message, { ambiguous: !denied, reason: denied ? "denied" : "failed" });
}

/** Converts a call's error to an {@link EtcdFault}. */
function faultOf(error: unknown, endpoint: string): EtcdFault {
  if (error instanceof EtcdFault) return error;
  const { code, rawMessage } = ConnectError.from(error);
  const message = `${endpoint}: ${rawMessage}`;
  const reason = reasonOf(code, rawMessage);
  return new EtcdFault(message, { ambiguous: !DEFINITE.has(code), reason, cause: error });
}

function reasonOf(code: Code, message: string): FaultReason {
  if (code === Code.ResourceExhausted && /space exceeded/.test(message)) return "no-space";
  if (code === Code.NotFound && /lease not found/.test(message)) return "lease-gone";
  if (code === Code.OutOfRange && /compacted/.test(message)) return "compacted";
  if (code === Code.Unauthenticated || code === Code.PermissionDenied) return "denied";
  if (/authentication failed|user name is empty/.test(message)) return "denied";
  const isInvalid = code === Code.InvalidArgument && !/auth store is old/.test(message);
  return isInvalid || /larger than max/.test(message) ? "invalid" : "failed";
}

const DECODER = new TextDecoder();

function txnInit({ when, then, otherwise }: Transaction): MessageInitShape<typeof TxnRequestSchema> {
  return {
    compare: when.map(compareInit),
    success: then.map(operationInit),
    failure: otherwise.map(operationInit),
  };
}

function compareInit({ key, end, of, is, revision }: Comparison): MessageInitShape<typeof CompareSchema> {
  const value = BigInt(revision);
  return {
    result: is === "equal" ? Result.EQUAL : Result.NOT_EQUAL,
    target: of === "created" ? Target.CREATE : Target.MOD,
    targetUnion: of === "created" ? { case: "createRevision", value } : { case: "modRevision", value },
    ...rangeInit({ key, end }),
  };
}

function operationInit(operation: Operation): MessageInitShape<typeof RequestOpSchema> {
  switch (operation.do) {
    case "put": {
      const { key, value, lease = 0 } = operation;
      const put = { key: Buffer.from(key), value: Buffer.from(value), lease: BigInt(lease) };
      return { request: { case: "requestPut", value: put } };
    }
    case "delete":
      return { request: { case: "requestDeleteRange", value: rangeInit(operation) } };
    case "get":
      return { request: { case: "requestRange", value: rangeInit(operation) } };
    case "try":
      return { request: { case: "requestTxn", value: txnInit(operation.txn) } };
  }
}

/** `Buffer.from` takes half the time of a TextEncoder, which allocates memory for each key. */
function rangeInit(
  { key, end }: { readonly key: string; readonly end?: string | undefined },
): { key: Uint8Array; rangeEnd?: Uint8Array } {
  return { key: Buffer.from(key), ...(end === undefined ? {} : { rangeEnd: Buffer.from(end) }) };
}

function branchOf({ succeeded, responses }: TxnResponse): Branch {
  return { succeeded, results: responses.map(resultOf) };
}

function resultOf({ response }: ResponseOp): OperationResult {
  if (response.case === "responseRange") return { entries: response.value.kvs.map(entryOf) };
  if (response.case === "responsePut") return { entries: [], changed: true };
  if (response.case === "responseDeleteRange") return { entries: [], changed: response.value.deleted > 0n };
  if (response.case === "responseTxn") return { entries: [], branch: branchOf(response.value) };
  return { entries: [] };
}

function changesOf({ events }: WatchResponse): Change[] {
  return events.flatMap(({ type, kv }): Change[] => {
    if (!kv) return [];
    if (type === Event_EventType.PUT) return [{ put: entryOf(kv) }];
    return [{ deleted: DECODER.decode(kv.key), revision: Number(kv.modRevision) }];
  });
}

function entryOf({ key, value, createRevision, modRevision, lease }: KeyValue): Entry {
  return {
    key: DECODER.decode(key),
    value: DECODER.decode(value),
    created: Number(createRevision),
    modified: Number(modRevision),
    lease: Number(lease),
  };
}

/** Buffers a stream's outgoing messages until the transport consumes them. Can be iterated only once. */
class AsyncQueue<T> implements AsyncIterable<T> {
  readonly #items: T[] = [];
  #wake = Promise.withResolvers<void>();
  #isEnded = false;

  /** Adds an item; does nothing when the queue has ended. */
  push(item: T): void {
    if (this.#isEnded) return;
    this.#items.push(item);
    this.#wake.resolve();
  }

  /** Ends the iteration once the buffered items have been consumed. */
  end(): void {
    this.#isEnded = true;
    this.#wake.resolve();
  }

  async *[Symbol.asyncIterator](): AsyncIterator<T> {
    for (;;) {
      while (this.#items.length > 0) yield this.#items.shift() as T;
      if (this.#isEnded) return;
      await this.#wake.promise;
      this.#wake = Promise.withResolvers<void>();
    }
  }
}
