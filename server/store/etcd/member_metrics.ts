/**
 * Reads a member's Prometheus metrics, for the facts that etcd's gRPC API does not report.
 *
 * Source: https://etcd.io/docs/v3.5/metrics/
 *
 * @module
 */
import { getFromMember, type MemberSocketOptions } from "./member_socket.ts";

export interface MemberMetrics {
  /** How often the member has synced its write-ahead log since it started, and how long that took in all. */
  readonly syncCount: number;
  readonly syncMs: number;
}

/** Resolves to undefined if the member does not respond in time, or does not serve its metrics. */
export async function readMemberMetrics(
  endpoint: string,
  options: MemberSocketOptions & { readonly callMs: number },
): Promise<MemberMetrics | undefined> {
  try {
    const { body } = await getFromMember(new URL("/metrics", endpoint), options);
    return parseMemberMetrics(body);
  } catch {
    // The member's status reports why it is unreachable.
    return undefined;
  }
}

export function parseMemberMetrics(page: string): MemberMetrics | undefined {
  const [, count] = /^etcd_disk_wal_fsync_duration_seconds_count (\S+)$/m.exec(page) ?? [];
  const [, seconds] = /^etcd_disk_wal_fsync_duration_seconds_sum (\S+)$/m.exec(page) ?? [];
  if (count === undefined || seconds === undefined) return undefined;
  return { syncCount: Number(count), syncMs: 1_000 * Number(seconds) };
}
