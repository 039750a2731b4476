/**
 * Checks of NFS mount settings. Every finding that is not `ok` must include advice.
 *
 * @module
 */
import { deepEqual, equal, match } from "node:assert/strict";
import { type NfsFacts, nfsLeaseMsOf } from "../../../../../server/store/directory/nfs/mount.ts";
import { assessNfs, assessServerClock } from "../../../../../server/observe/checks/nfs.ts";

const HOST = { hostname: "app3", identifier: "", bootId: "b1", address: "10.0.0.3" };

/** Returns the settings of a healthy mount, with some options overridden. */
function facts(options: readonly string[], more: Partial<NfsFacts> = {}): NfsFacts {
  const mount = { type: "nfs4", point: "/srv/locks", source: "nas:/locks", options: ["rw", ...options] };
  return { mount, nfsLeaseMs: 90_000, recoversLostLocks: false, host: HOST, ...more };
}

const GOOD = ["vers=4.2", "hard", "local_lock=none"];

/** The checks that are not ok, with their verdicts. */
function faults(found: NfsFacts): Record<string, string> {
  const bad = assessNfs(found).filter(({ verdict }) => verdict !== "ok");
  for (const { check, advice } of bad) match(advice ?? "", /\w+/, `${check} has advice`);
  return Object.fromEntries(bad.map(({ check, verdict }) => [check, verdict]));
}

Deno.test("assessNfs accepts only NFS 4.1 and 4.2 with server-side locks", () => {
  const cases: readonly (readonly [string, NfsFacts, Record<string, string>])[] = [
    ["4.2", facts(GOOD), {}],
    ["4.1", facts(["vers=4.1", "hard", "local_lock=none"]), {}],
    ["4.0", facts(["vers=4.0", "hard", "local_lock=none"]), { "NFS version": "fail" }],
    ["3", facts(["vers=3", "hard", "local_lock=none"], { nfsLeaseMs: undefined }), {
      "NFS version": "fail",
      "lease time": "fail",
    }],
    ["soft", facts(["vers=4.2", "soft", "local_lock=none"]), { "NFS options": "fail" }],
    ["softerr", facts(["vers=4.2", "softerr"]), { "NFS options": "fail" }],
    ["nolock", facts(["vers=4.2", "hard", "nolock"]), { "NFS options": "fail" }],
    ["local_lock=posix", facts(["vers=4.2", "hard", "local_lock=posix"]), { "NFS options": "fail" }],
    ["recover_lost_locks", facts(GOOD, { recoversLostLocks: true }), { "lost locks": "fail" }],
    ["recover_lost_locks unknown", facts(GOOD, { recoversLostLocks: undefined }), { "lost locks": "warn" }],
    ["a short lease", facts(GOOD, { nfsLeaseMs: 4_000 }), { "lease time": "fail" }],
    ["a long lease", facts(GOOD, { nfsLeaseMs: 600_000 }), { "lease time": "warn" }],
    ["localhost", facts(GOOD, { host: { ...HOST, hostname: "localhost" } }), { "host name": "fail" }],
    [
      "localhost with an identifier",
      facts(GOOD, { host: { ...HOST, hostname: "localhost", identifier: "x" } }),
      {},
    ],
  ];
  for (const [what, found, expected] of cases) deepEqual(faults(found), expected, what);
});

Deno.test("assessServerClock warns about seconds of skew in either direction", () => {
  equal(assessServerClock(1_500).verdict, "ok");
  equal(assessServerClock(-1_500).verdict, "ok");
  match(assessServerClock(60_000).text, /60000 ms behind this host/);
  match(assessServerClock(-60_000).text, /60000 ms ahead of this host/);
  equal(assessServerClock(-60_000).verdict, "warn");
});

Deno.test("nfsLeaseMsOf finds a mount point's lease time, even with escaped characters", () => {
  const block = (point: string, seconds: number) =>
    `device nas:/locks mounted on ${point} with fstype nfs4 statvers=1.1\n\topts:\trw,vers=4.2\n\tnfsv4:\tbm0=0x1,sessions,lease_time=${seconds},lease_expired=0\n`;
  const text = "device proc mounted on /proc with fstype proc\n" + block("/srv/a", 90) +
    block("/srv/a\\040b", 30) + block("/srv/a", 45);
  equal(nfsLeaseMsOf(text, "/srv/a"), 45_000, "the last mount on a mount point wins");
  equal(nfsLeaseMsOf(text, "/srv/a b"), 30_000);
  equal(nfsLeaseMsOf(text, "/srv"), undefined);
  equal(nfsLeaseMsOf("device s:/ mounted on /m with fstype nfs statvers=1.1\n", "/m"), undefined);
});
