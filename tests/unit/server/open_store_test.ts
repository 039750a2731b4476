// NFS detection, and the client limits that follow from the NFS lease time.
import { deepEqual, equal, ok } from "node:assert/strict";
import { Libc } from "../../../ffi/libc.ts";
import { DEFAULT_LIMITS } from "../../../server/runtime/limits.ts";
import { SYSTEM_CLOCK } from "../../../server/runtime/clock.ts";
import { createLog, SILENT_LOG } from "../../../server/runtime/log.ts";
import { clientLimits, detectNfs } from "../../../server/store/directory/open_store.ts";
import { nfsLeaseTimingOf } from "../../../server/store/directory/nfs/nfs_lease.ts";
import { temporaryDirectory } from "../../support/daemon.ts";

Deno.test("[I-12] clientLimits makes clients detect a dead daemon before any NFS lease can expire", () => {
  for (const nfsLeaseMs of [5_000, 10_000, 30_000, 90_000, 3_600_000]) {
    const { validMs, heartbeatIntervalMs } = nfsLeaseTimingOf(nfsLeaseMs);
    const { heartbeatMs, graceMsMax } = clientLimits(DEFAULT_LIMITS, nfsLeaseMs, SILENT_LOG);
    // Worst case: at the daemon's last message, the proof is one heartbeat interval plus one check old.
    const leftMs = validMs - 1.2 * heartbeatIntervalMs;
    ok(heartbeatMs > 0 && 4 * heartbeatMs <= leftMs, `${heartbeatMs} of ${leftMs}`);
    ok(graceMsMax > 0 && graceMsMax <= leftMs, `${graceMsMax} of ${leftMs}`);
    ok(
      heartbeatMs <= DEFAULT_LIMITS.heartbeatMs && graceMsMax <= DEFAULT_LIMITS.graceMsMax,
      "the limits are never raised",
    );
  }
});

Deno.test("clientLimits leaves local limits unchanged, and logs the limits that it lowers", () => {
  const { heartbeatMs, graceMsMax } = DEFAULT_LIMITS;
  deepEqual(clientLimits(DEFAULT_LIMITS, undefined, SILENT_LOG), { heartbeatMs, graceMsMax });
  const lines: string[] = [];
  const log = createLog({ level: "info", clock: SYSTEM_CLOCK, write: (line) => lines.push(line) });
  clientLimits({ ...DEFAULT_LIMITS, heartbeatMs: 0 }, 90_000, log);
  deepEqual(lines.map((line) => JSON.parse(line).event), ["limits.lowered"]);
});

Deno.test("detectNfs returns undefined for a local directory", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  equal(detectNfs(libc, directory.path), undefined);
  equal(detectNfs(libc, `${directory.path}/none`), undefined);
});
