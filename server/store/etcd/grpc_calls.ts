/**
 * The etcd gRPC client. It uses one member at a time, and fails over to the next when a call times out or
 * loses its connection.
 *
 * Sources: etcd API reference (https://etcd.io/docs/v3.5/learning/api/), gRPC status codes
 * (https://grpc.io/docs/guides/status-codes/).
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { assert } from "../../runtime/assert.ts";
import { type Entry, type FaultReason, KvFault } from "../kv/driver.ts";
import type { EndpointStatus, MemberStatus } from "./member_status.ts";
import type {
  Comparison,
  EtcdCalls,
  Operation,
  Outcome,
  Page,
  PageQuery,
  Transaction,
} from "./transactions.ts";
import {
  Auth,
  Cluster,
  Compare_CompareTarget as Target,
  type CompareSchema,
  type KeyValue,
  KV,
  Maintenance,
  type Member,
  type RequestOpSchema,
  type ResponseHeader,
  type ResponseOp,
} from "./gen/etcd_pb.ts";
import { type CallOptions, CODE, GrpcChannel, GrpcError } from "./grpc_channel.ts";
import type { MemberSocketOptions } from "./member_socket.ts";

/** The addresses and credentials of a cluster. */
export interface ClusterOptions extends MemberSocketOptions {
  /** `http://host:2379` or `https://…`, one for each member. */
  readonly endpoints: readonly string[];
  /** `password` is called for each login. */
  readonly user?: { readonly name: string; readonly password: () => string };
  /** Timeout of one call. */
  readonly callMs: number;
}

/** Implements {@link EtcdCalls} against a real cluster. */
export class GrpcCalls implements EtcdCalls {
  readonly options: ClusterOptions;
  readonly #endpoints: Endpoints;
  readonly #identity: ClusterIdentity;

  /** `onReplaced` is called when the cluster was replaced by another one. */
  constructor(options: ClusterOptions, onReplaced: (fault: KvFault) => void = () => {}) {
    assert(options.endpoints.length > 0, "a cluster has at least one endpoint");
    this.#endpoints = new Endpoints(options);
    this.options = options;
    this.#identity = new ClusterIdentity(onReplaced);
  }

  transact({ when, then, otherwise }: Transaction, timeoutMs?: number): Promise<Outcome> {
    const request = {
      compare: when.map(compareInit),
      success: then.map(operationInit),
      failure: otherwise.map(operationInit),
    };
    return this.#call(async (channel, options) => {
      const { header, succeeded, responses } = await channel.call(KV.method.txn, request, options);
      this.#identity.check(header);
      return {
        succeeded,
        found: responses.map(foundBy),
        revision: Number(header?.revision ?? 0n),
        clusterId: header?.clusterId ? header.clusterId.toString(16) : undefined,
      };
    }, timeoutMs);
  }

  list({ key, end, revision = 0, limit }: PageQuery): Promise<Page> {
    const range = { ...rangeInit({ key, end }), revision: BigInt(revision), limit: BigInt(limit) };
    return this.#callAnyMember(async (channel, options) => {
      const { header, kvs } = await channel.call(KV.method.range, range, options);
      this.#identity.check(header);
      return { entries: kvs.map(entryOf), revision: Number(header?.revision ?? 0n) };
    });
  }

  /** Resolves to the status of the member in use, or to its error. */
  async status(): Promise<EndpointStatus> {
    const channel = this.#endpoints.current;
    const { url } = channel;
    try {
      const { header, version, dbSize, dbSizeInUse, dbSizeQuota, leader, errors } = await this.#endpoints
        .callAuthenticated((options) => channel.call(Maintenance.method.status, {}, options));
      return {
        endpoint: url,
        clusterId: (header?.clusterId ?? 0n).toString(16),
        version,
        dbBytes: Number(dbSize),
        dbBytesInUse: Number(dbSizeInUse),
        hasLeader: leader !== 0n,
        memberId: header?.memberId.toString(16),
        isLeader: leader === header?.memberId,
        quotaBytes: dbSizeQuota > 0n ? Number(dbSizeQuota) : undefined,
        errors,
      } satisfies MemberStatus;
    } catch (error) {
      const fault = toEtcdFault(error, url);
      return fault.reason === "denied" ? await this.#probe(channel) : { endpoint: url, fault };
    }
  }

  /**
   * Checks a member without `Status`. An empty transaction requires no permission and is served locally. With
   * the `hasleader` header, a member that has no leader rejects the transaction as unavailable.
   */
  async #probe(channel: GrpcChannel): Promise<EndpointStatus> {
    const { url } = channel;
    const send = (more: CallOptions["headers"]) =>
      this.#endpoints.callAuthenticated(({ timeoutMs, headers }) =>
        channel.call(KV.method.txn, {}, { timeoutMs, headers: { ...headers, ...more } })
      );
    try {
      const { header } = await send({});
      const hasLeader = await send({ hasleader: "true" }).then(() => true, (error) => {
        if (codeOf(error) === CODE.unavailable) return false;
        throw error;
      });
      return {
        endpoint: url,
        clusterId: (header?.clusterId ?? 0n).toString(16),
        memberId: header?.memberId.toString(16),
        hasLeader,
      };
    } catch (error) {
      return { endpoint: url, fault: toEtcdFault(error, url) };
    }
  }

  /** Lists the cluster's members. This needs no quorum. */
  members(): Promise<readonly Member[]> {
    return this.#callAnyMember(async (channel, options) => {
      return (await channel.call(Cluster.method.memberList, {}, options)).members;
    });
  }

  /**
   * Whether the member in use serves a linearizable read. For that, it must exchange messages with the
   * leader, and have applied everything that is committed.
   */
  async isCurrent(key: string): Promise<boolean> {
    const channel = this.#endpoints.current;
    try {
      await this.#endpoints.callAuthenticated((options) =>
        channel.call(KV.method.range, rangeInit({ key }), options)
      );
      return true;
    } catch (error) {
      // A wrong password says nothing about the member, and is reported by the daemon that has it.
      return toEtcdFault(error, channel.url).reason === "denied";
    }
  }

  /** Asks the member in use, which must be the leader, to transfer the leadership to the member `id`. */
  async moveLeader(id: string): Promise<void> {
    const request = { targetID: BigInt(`0x${id}`) };
    await this.#call((channel, options) => channel.call(Maintenance.method.moveLeader, request, options));
  }

  /** Sends the next calls to the first endpoint again. Calls in flight are unaffected. */
  useFirstEndpoint(): void {
    this.#endpoints.useFirst();
  }

  /** Whether a user is configured but etcd had authentication disabled at the last login. */
  get isUserIgnored(): boolean {
    return this.#endpoints.isUserIgnored;
  }

  close(): void {
    this.#endpoints.close();
  }

  /** Calls the current member, without retrying. */
  async #call<T>(call: Call<T>, timeoutMs?: number): Promise<T> {
    this.#identity.check();
    return await this.#endpoints.callCurrent(call, timeoutMs);
  }

  /** Tries each member in turn. Only for idempotent calls. */
  async #callAnyMember<T>(call: Call<T>): Promise<T> {
    for (let left = this.#endpoints.all.length;; left--) {
      try {
        return await this.#call(call);
      } catch (error) {
        const isLast = left <= 1 || this.#endpoints.isClosed;
        if (!(error instanceof KvFault) || !error.ambiguous || isLast) throw error;
      }
    }
  }
}

/** One member of a cluster. */
export interface ClusterMember {
  /** In hexadecimal, as in etcd's tools. */
  readonly id: string;
  /** Empty until the member has started for the first time. */
  readonly name: string;
  readonly peerUrls: readonly string[];
  /** A learner receives the log, but does not count toward the quorum. */
  readonly isLearner: boolean;
}

/** The calls of {@link GrpcMembership}. */
export type Membership = Pick<GrpcMembership, "list" | "addLearner" | "promote" | "remove">;

/**
 * Reads and changes cluster membership. Every call resolves, or rejects with a {@link KvFault}, within the
 * call timeout. Source: https://etcd.io/docs/v3.5/op-guide/runtime-configuration/
 */
export class GrpcMembership implements Disposable {
  readonly #endpoints: Endpoints;

  constructor(options: ClusterOptions) {
    this.#endpoints = new Endpoints(options);
  }

  async list(): Promise<readonly ClusterMember[]> {
    const call = this.#endpoints.callCurrent((channel, options) =>
      channel.call(Cluster.method.memberList, {}, options)
    );
    return (await call).members.map(memberOf);
  }

  /** Resolves to all members. */
  async addLearner(peerUrl: string): Promise<readonly ClusterMember[]> {
    const request = { peerURLs: [peerUrl], isLearner: true };
    const call = this.#endpoints.callCurrent((channel, options) =>
      channel.call(Cluster.method.memberAdd, request, options)
    );
    return (await call).members.map(memberOf);
  }

  /** Makes a learner a voting member. etcd refuses until the learner has caught up. */
  async promote(id: string): Promise<void> {
    const request = { ID: BigInt(`0x${id}`) };
    await this.#endpoints.callCurrent((channel, options) =>
      channel.call(Cluster.method.memberPromote, request, options)
    );
  }

  async remove(id: string): Promise<void> {
    const request = { ID: BigInt(`0x${id}`) };
    await this.#endpoints.callCurrent((channel, options) =>
      channel.call(Cluster.method.memberRemove, request, options)
    );
  }

  [Symbol.dispose](): void {
    this.#endpoints.close();
  }
}

function memberOf({ ID, name, peerURLs, isLearner }: Member): ClusterMember {
  return { id: ID.toString(16), name, peerUrls: peerURLs, isLearner };
}

type Call<T> = (channel: GrpcChannel, options: CallOptions) => Promise<T>;

/** Tracks the current member and the authentication token. */
class Endpoints {
  readonly all: readonly GrpcChannel[];
  readonly #options: ClusterOptions;
  isClosed = false;
  #index = 0;
  /** Empty if etcd had authentication disabled at the last login. */
  #token: string | undefined;
  /** The password of the last login. */
  #password: string | undefined;
  #login: Promise<void> | undefined;

  constructor(options: ClusterOptions) {
    this.#options = options;
    this.all = options.endpoints.map((url) => new GrpcChannel(url, options));
  }

  get isUserIgnored(): boolean {
    return this.#token === "";
  }

  /** The member in use. */
  get current(): GrpcChannel {
    return this.all[this.#index]!;
  }

  /** Calls the current member once. After an ambiguous failure, the next call goes to another member. */
  async callCurrent<T>(call: Call<T>, timeoutMs?: number): Promise<T> {
    const endpoint = this.current;
    try {
      return await this.callAuthenticated((options) => call(endpoint, options), timeoutMs);
    } catch (error) {
      const fault = toEtcdFault(error, endpoint.url);
      if (fault.ambiguous) this.failOver(endpoint);
      throw fault;
    }
  }

  /** Makes an authenticated call. If the token is no longer valid, logs in again and retries once. */
  async callAuthenticated<T>(
    call: (options: CallOptions) => Promise<T>,
    timeoutMs = this.#options.callMs,
  ): Promise<T> {
    const options = () => ({ timeoutMs, headers: this.#token ? { token: this.#token } : {} });
    await this.login();
    const { isUserIgnored } = this;
    try {
      return await call(options());
    } catch (error) {
      // Authentication may have been enabled since the last login. Without a token, etcd then treats the
      // certificate's common name as the user, and denies permission.
      const needsLogin = isUserIgnored && codeOf(error) === CODE.permissionDenied;
      if (!needsLogin && !isStaleLogin(error)) throw error;
      await this.login(true);
      return await call(options());
    }
  }

  /** Fails over to the next member, unless another call has already moved on from `failed`. */
  failOver(failed: GrpcChannel): void {
    if (failed !== this.current) return;
    this.#index = (this.#index + 1) % this.all.length;
    failed.disconnect();
  }

  useFirst(): void {
    this.#index = 0;
  }

  /** Logs in if a user is configured and there is no token yet. `force` discards the current token. */
  login(force = false): Promise<void> {
    const { user, callMs: timeoutMs } = this.#options;
    if (!user || (this.#token !== undefined && !force)) return Promise.resolve();
    const authenticate = async (password: string) => {
      const call = this.current.call(Auth.method.authenticate, { name: user.name, password }, { timeoutMs });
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
        const isRefused = codeOf(error) === CODE.invalidArgument;
        if (!isRefused || previous === undefined || previous === password) throw error;
        // During a rotation, the password file is updated before etcd is.
        await authenticate(previous);
      }
    };
    return this.#login ??= login().finally(() => this.#login = undefined);
  }

  close(): void {
    this.isClosed = true;
    for (const channel of this.all) channel.close();
  }
}

/**
 * Detects endpoints that lead to another etcd cluster than before. That may be a restored one, or a second
 * one that is still in use, so only an operator can decide, by restarting the daemon. The election then finds
 * the previous cluster's id in the head. It also detects a rollback of the same cluster.
 */
export class ClusterIdentity {
  readonly #onReplaced: (fault: KvFault) => void;
  #id: bigint | undefined;
  #fault: KvFault | undefined;

  /** `onReplaced` is called once. */
  constructor(onReplaced: (fault: KvFault) => void) {
    this.#onReplaced = onReplaced;
  }

  /**
   * Checks a response header. Throws a KvFault if the cluster was replaced, and on every call after that.
   */
  check(header?: Pick<ResponseHeader, "clusterId">): void {
    if (this.#fault) throw this.#fault;
    // A proxy may send no header.
    if (!header || header.clusterId === 0n) return;
    const id = this.#id ??= header.clusterId;
    if (header.clusterId === id) return;
    const message = "the etcd cluster was replaced or restored from a snapshot: its id changed from " +
      `${id.toString(16)} to ${header.clusterId.toString(16)}. It may lack locks that are still held. ` +
      'Restart the servers. If the new cluster is empty, run "distrilock repair --rolled-back" first';
    this.#fault = new KvFault(message, { ambiguous: false, reason: "replaced" });
    this.#onReplaced(this.#fault);
    throw this.#fault;
  }
}

/** Status codes that guarantee that the call was not applied. */
const DEFINITE: ReadonlySet<number> = new Set([
  CODE.invalidArgument,
  CODE.notFound,
  CODE.failedPrecondition,
  CODE.resourceExhausted,
  CODE.permissionDenied,
  CODE.unauthenticated,
  CODE.outOfRange,
  CODE.alreadyExists,
  CODE.unimplemented,
]);

/** Returns the gRPC status code, or undefined for a non-gRPC error. */
function codeOf(error: unknown): number | undefined {
  return error instanceof GrpcError ? error.code : undefined;
}

/**
 * Whether a call failed because the auth token has expired, or predates a change to users or permissions.
 */
function isStaleLogin(error: unknown): boolean {
  const code = codeOf(error);
  // In etcd 3.4, maintenance calls report these errors with the code Unknown.
  return code === CODE.unauthenticated ||
    ((code === CODE.invalidArgument || code === CODE.unknown) &&
      /invalid auth token|auth store is old|user name is empty/.test(String(error)));
}

/** Converts a call's error to a {@link KvFault}. */
function toEtcdFault(error: unknown, endpoint: string): KvFault {
  if (error instanceof KvFault) return error;
  const code = codeOf(error) ?? CODE.unknown;
  const rawMessage = error instanceof Error ? error.message : String(error);
  const message = `${endpoint}: ${rawMessage}`;
  const reason = reasonOf(code, rawMessage);
  // Some versions of etcd give a learner's refusal a definite code, but the next member may well accept.
  const ambiguous = !DEFINITE.has(code) || /not supported for learner/.test(rawMessage);
  return new KvFault(message, { ambiguous, reason, cause: error });
}

function reasonOf(code: number, message: string): FaultReason {
  if (code === CODE.resourceExhausted && /space exceeded/.test(message)) return "no-space";
  if (code === CODE.outOfRange && /compacted/.test(message)) return "compacted";
  if (code === CODE.unauthenticated || code === CODE.permissionDenied) return "denied";
  if (/authentication failed|user name is empty/.test(message)) return "denied";
  const isInvalid = code === CODE.invalidArgument && !/auth store is old/.test(message);
  return isInvalid || /larger than max/.test(message) ? "invalid" : "failed";
}

const DECODER = new TextDecoder();

function compareInit({ key, value }: Comparison): MessageInitShape<typeof CompareSchema> {
  return value
    ? { key: Buffer.from(key), target: Target.VALUE, targetUnion: { case: "value", value } }
    : { key: Buffer.from(key), target: Target.CREATE, targetUnion: { case: "createRevision", value: 0n } };
}

function operationInit(operation: Operation): MessageInitShape<typeof RequestOpSchema> {
  switch (operation.do) {
    case "put":
      return {
        request: { case: "requestPut", value: { key: Buffer.from(operation.key), value: operation.value } },
      };
    case "delete":
      return { request: { case: "requestDeleteRange", value: rangeInit(operation) } };
    case "get":
      return { request: { case: "requestRange", value: rangeInit(operation) } };
  }
}

/** `Buffer.from` takes half the time of a TextEncoder, which allocates memory for each key. */
function rangeInit(
  { key, end }: { readonly key: string; readonly end?: string | undefined },
): { key: Uint8Array; rangeEnd?: Uint8Array } {
  return { key: Buffer.from(key), ...(end === undefined ? {} : { rangeEnd: Buffer.from(end) }) };
}

function foundBy({ response }: ResponseOp): Entry | undefined {
  const [found] = response.case === "responseRange" ? response.value.kvs : [];
  return found && entryOf(found);
}

function entryOf({ key, value }: KeyValue): Entry {
  return { key: DECODER.decode(key), value };
}
