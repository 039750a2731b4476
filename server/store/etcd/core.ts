/**
 * The services that every part of the etcd store uses. None of them changes the state of a request.
 *
 * @module
 */
import type { Log } from "../../runtime/log.ts";
import type { LockTableLimits } from "../../lock/responses.ts";
import type { StoreEffect } from "../store.ts";
import type { BackgroundWork } from "./background.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Layout } from "./entries.ts";
import type { Mirror } from "./mirror.ts";
import type { MirrorSync } from "./mirror_sync.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Timeouts } from "./timeouts.ts";
import type { Transactions } from "./transactions.ts";

/** See `etcd_store.ts` for the parts. */
export interface Core {
  readonly limits: LockTableLimits & { readonly lossesPerSessionMax: number };
  /** The run id, unique to this daemon process. */
  readonly run: string;
  readonly log: Log;
  /** Emits an effect, and makes the daemon flush it. */
  readonly emit: (effect: StoreEffect) => void;
  readonly wake: () => void;
  readonly work: BackgroundWork;
  readonly layout: Layout;
  readonly transactions: Transactions;
  readonly sessions: EtcdSessions;
  readonly mirror: Mirror;
  readonly sync: MirrorSync;
  readonly time: ClusterTime;
  readonly timeouts: Timeouts;
}
