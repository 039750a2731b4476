/**
 * A daemon with the election and the journal of NFS, for the fixtures of that store.
 *
 * @module
 */
import { ClusterNode } from "../../../server/cluster/node.ts";
import type { Clock } from "../../../server/runtime/clock.ts";
import { NfsElection } from "../../../server/store/directory/nfs/election.ts";
import { type DaemonFixture, startDaemon } from "../daemon/daemon.ts";
import { DIRECTORY, type FakeNfs } from "../faults/fake_nfs.ts";

/** Starts a daemon whose terms are on a fake NFS server. */
export function startOnNfs(
  nfs: FakeNfs,
  clock: Clock,
  flags: readonly string[] = [],
): Promise<DaemonFixture> {
  return startDaemon({
    clock,
    // Naming a database keeps the daemon from opening a local directory.
    flags: ["--etcd", "http://127.0.0.1:1", ...flags],
    joinCluster(context) {
      const election = new NfsElection({
        directory: DIRECTORY,
        threads: nfs.threads(),
        host: { hostname: "lock1", identifier: "", bootId: "", address: "127.0.0.1" },
        clock,
        log: context.log,
        validForMs: 10_000,
        stepDownMs: 9_000,
      });
      return ClusterNode.start(context, {
        election,
        peer: { host: "127.0.0.1", listenHost: "127.0.0.1", port: 0 },
      });
    },
  });
}
