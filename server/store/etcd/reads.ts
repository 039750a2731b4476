/**
 * Serves `who`, `explain` and `list` from the mirror.
 *
 * @module
 */
import { EXPLAIN_NAMES_MAX, WHO_PARTIES_MAX } from "../../../client/protocol/limits.ts";
import type { Command, Effect, SessionId } from "../../lock/commands.ts";
import { explain, nameState, pathHolders } from "../../lock/responses.ts";
import { CONGESTION_POLL_MS, listNames, type ListQuery } from "../store.ts";
import type { BackgroundWork } from "./background.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import type { Mirror } from "./mirror.ts";
import type { MirrorSync } from "./mirror_sync.ts";
import type { Replies } from "./replies.ts";
import type { EtcdSession } from "./requests.ts";
import type { Timeouts } from "./timeouts.ts";

/** Owns the order of each session's reads. */
export class Reads {
  /** Serializes a session's responses to reads that no longer wait for etcd. */
  readonly #reading = new WeakMap<EtcdSession, Promise<void>>();
  readonly #work: BackgroundWork;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #isCongested: (session: SessionId) => boolean;
  readonly #replies: Replies;

  constructor(core: Core, parts: { isCongested: (session: SessionId) => boolean; replies: Replies }) {
    this.#work = core.work;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#isCongested = parts.isCongested;
    this.#replies = parts.replies;
  }

  who(session: SessionId, request: number, name: string): void {
    this.#read({ session, request }, `inspect lock "${name}"`, () => {
      const state = nameState(this.#mirror.resources, name, WHO_PARTIES_MAX, this.#time.epochMs);
      const about = { limit: WHO_PARTIES_MAX, epochMs: this.#time.epochMs };
      const paths = pathHolders(this.#mirror.resources, name, about);
      const described = { type: "described", session, request, state, outside: null } as const;
      return { ...described, ...(paths.length > 0 ? { paths } : {}) };
    });
  }

  explain(session: SessionId, request: number, name: string): void {
    const { resources } = this.#mirror;
    const outside = () => ({ mode: null, holder: undefined });
    this.#read({ session, request }, `explain lock "${name}"`, () => {
      const about = { resources, epochMs: this.#time.epochMs, namesMax: EXPLAIN_NAMES_MAX, outside };
      const names = explain(name, about);
      return { type: "explained", session, request, names };
    });
  }

  list(session: SessionId, request: number, query: ListQuery): void {
    this.#read({ session, request }, "list locks", () => {
      const page = listNames(this.#mirror.resources, query, this.#time.epochMs);
      return { type: "listed", session, request, ...page };
    });
  }

  /**
   * Serves a read from the mirror, once the mirror reflects this daemon's writes and the session's earlier
   * commands. A session's reads are served one at a time.
   */
  #read(command: Command, what: string, describe: () => Effect): void {
    const reply = this.#replies.track(command, what);
    const { caller } = reply;
    const isOver = () => reply.isSent || caller?.isSilent || this.#work.isClosed;
    const answer = async () => {
      while (!isOver() && this.#isCongested(command.session)) await this.#work.pause(CONGESTION_POLL_MS);
      await this.#work.compute(() => {
        if (!isOver()) this.#replies.respond(reply, describe());
      });
    };
    // A full etcd accepts no new sessions, so their tasks can block indefinitely. Requests that were refused
    // before the session opened wrote nothing, and the read need not wait for them.
    const isUnknown = caller?.stage === "opening" &&
      [...caller.requests.values()].every(({ needsResponse }) => !needsResponse);
    const earlier = isUnknown ? undefined : caller?.pending;
    const read = async () => {
      await earlier;
      while (!isOver() && !await this.#sync.probe());
      // The response no longer depends on etcd.
      this.#timeouts.remove(reply);
      if (!caller) return await answer();
      const answered = Promise.resolve(this.#reading.get(caller)).then(answer);
      this.#reading.set(caller, answered);
      await answered;
      // No response was sent because the client has disconnected.
      if (!reply.isSent) this.#replies.finish(reply);
    };
    this.#replies.countUntil(reply, this.#work.run(read()));
  }
}
