/**
 * Reads a member's Prometheus metrics, for the facts that etcd's gRPC API does not report.
 *
 * Source: https://etcd.io/docs/v3.5/metrics/
 *
 * @module
 */
import { once } from "node:events";
import { get, type IncomingMessage } from "node:http";
import { text } from "node:stream/consumers";
import { connectToMember, type MemberSocketOptions } from "./member_socket.ts";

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
  const url = new URL(endpoint);
  const socket = connectToMember(url, "http/1.1", options);
  const timer = setTimeout(() => socket.destroy(new Error("timed out")), options.callMs);
  try {
    await once(socket, "connect");
    const request = get({ path: "/metrics", headers: { host: url.host }, createConnection: () => socket });
    // An error after the response has started also fails the reading of its body.
    request.on("error", () => {});
    const [response] = await once(request, "response") as [IncomingMessage];
    return parseMemberMetrics(await text(response));
  } catch {
    // The member's status reports why it is unreachable.
    return undefined;
  } finally {
    clearTimeout(timer);
    socket.destroy();
  }
}

export function parseMemberMetrics(page: string): MemberMetrics | undefined {
  const [, count] = /^etcd_disk_wal_fsync_duration_seconds_count (\S+)$/m.exec(page) ?? [];
  const [, seconds] = /^etcd_disk_wal_fsync_duration_seconds_sum (\S+)$/m.exec(page) ?? [];
  if (count === undefined || seconds === undefined) return undefined;
  return { syncCount: Number(count), syncMs: 1_000 * Number(seconds) };
}
