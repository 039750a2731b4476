/**
 * What etcd's members report about themselves.
 *
 * @module
 */
import type { KvFault } from "../kv/driver.ts";

/** What any etcd user can learn about a member. */
export interface MemberHealth {
  readonly endpoint: string;
  /** The id of its cluster, in hexadecimal. */
  readonly clusterId: string;
  readonly hasLeader: boolean;
  /** In hexadecimal. A proxy may not report it. */
  readonly memberId?: string | undefined;
}

/** A member's `Status` response. Some etcd releases (3.5.30, 3.6.0 to 3.6.11) restrict this call to root. */
export interface MemberStatus extends MemberHealth {
  readonly version: string;
  readonly dbBytes: number;
  readonly dbBytesInUse: number;
  /** Reported from etcd 3.6. */
  readonly quotaBytes?: number | undefined;
  readonly isLeader?: boolean;
  /** Includes the alarms of the cluster, such as NOSPACE. */
  readonly errors: readonly string[];
}

/** The full status of an endpoint, only its health if `Status` is denied, or why it did not respond. */
export type EndpointStatus = MemberStatus | MemberHealth | {
  readonly endpoint: string;
  readonly fault: KvFault;
};
