// The NFS worker's logic, on local files. Operations must be safe even if the main thread's view was stale.
import { deepEqual, equal, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import { Libc } from "../../../../../../ffi/libc.ts";
import { covers, type Mode, MODES } from "../../../../../../client/protocol/modes.ts";
import { PRIVATE_DIRECTORY } from "../../../../../../server/store/directory/private_directory.ts";
import { WorkerHost } from "../../../../../../server/store/directory/nfs/worker_host.ts";
import type { OperationResult } from "../../../../../../server/store/directory/nfs/worker_pool.ts";
import { temporaryDirectory } from "../../../../../support/daemon.ts";
import { FaultyFiles } from "../../../../../support/faulty_files.ts";
import { directCalls } from "../../../../../support/inline_worker_pool.ts";
import { areCompatible } from "../../../../../support/lock_model_state.ts";
import { FIXTURE_START_MS } from "../../../../../support/store_fixture.ts";

const name = "x";

class Host {
  readonly files: FaultyFiles;
  readonly host: WorkerHost;

  constructor(directory: string, libc: Libc) {
    this.files = new FaultyFiles(libc);
    const calls = directCalls(this.files, { bootMs: () => 0 });
    const limits = { lockFilesMax: 9, idleFilesMax: 9 };
    this.host = new WorkerHost({
      calls,
      directory,
      workerIndex: 0,
      run: 1,
      wallMs: () => FIXTURE_START_MS,
      limits,
    });
  }

  admit(mode: Mode, union = mode): OperationResult {
    return this.host.perform({ op: "admit", name, mode, union, graceMs: 0, reportsHolder: false });
  }

  /** Upgrades the kernel lock, and returns the grant's token. */
  grant(mode: Mode, union = mode): number {
    const result = this.admit(mode, union);
    ok(result.type === "granted", JSON.stringify(result));
    return result.token;
  }

  settle(union: Mode): void {
    this.host.perform({ op: "settle", name, union });
  }

  verified(mode: Mode, token: number): boolean {
    const result = this.host.perform({ op: "verify", name, mode, token });
    return result.type === "verified" && result.held;
  }
}

/** Two hosts on one directory. */
function withTwoHosts(test: (one: Host, other: Host) => void): void {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  Deno.mkdirSync(`${directory.path}/${PRIVATE_DIRECTORY}`);
  const hosts = [new Host(directory.path, libc), new Host(directory.path, libc)] as const;
  test(...hosts);
  for (const { host, files } of hosts) {
    host.perform({ op: "close" });
    deepEqual(files.openDescriptors, []);
  }
}

Deno.test("[I-1] settle only ever downgrades a kernel lock, for every mode pair", () => {
  for (const held of MODES) {
    for (const union of MODES) {
      withTwoHosts((one, other) => {
        one.grant(held);
        // The upgrade has failed, and the main thread does not know yet.
        one.settle(union);
        const remaining = covers(held, union) ? union : held;
        for (const requested of MODES) {
          const isGranted = other.admit(requested).type === "granted";
          equal(
            isGranted,
            areCompatible(remaining, requested),
            `${requested} beside ${held} settled to ${union}`,
          );
          other.settle("NL");
        }
      });
    }
  }
});

Deno.test("[P-58] a released lock fails verification even though its token is still current", () => {
  withTwoHosts((one) => {
    const token = one.grant("EX");
    ok(one.verified("EX", token));
    one.settle("NL");
    ok(!one.verified("EX", token));
    const shared = one.grant("CR");
    ok(one.verified("CR", shared));
    ok(!one.verified("PW", shared));
  });
});

Deno.test("[P-59] setting a value requires a kernel lock that excludes other writers", () => {
  withTwoHosts((one, other) => {
    const set = (text: string) => one.host.perform({ op: "value", name, text }).type;
    equal(set("a"), "lost");
    one.grant("CR");
    equal(set("b"), "lost");
    one.grant("PW");
    equal(set("c"), "done");
    one.settle("NL");
    const result = other.admit("PR");
    equal(result.type === "granted" && result.value?.text, "c");
  });
});

Deno.test("[I-2] on a full disk, a host issues no tokens, keeps and releases its locks, and later recovers", () => {
  withTwoHosts((one, other) => {
    const firstToken = one.grant("PR");
    one.files.fail({ errno: ERRNO.ENOSPC, kind: "write", times: Infinity });
    const refused = one.admit("EX");
    equal(refused.type === "refused" && refused.refusal.code, "STORE_UNAVAILABLE");
    ok(one.verified("PR", firstToken), "the existing lock is still held");
    equal(other.admit("EX").type, "external");
    one.settle("NL");
    const secondToken = other.grant("EX");
    other.settle("NL");
    one.files.heal();
    ok(firstToken < secondToken && secondToken < one.grant("EX"));
  });
});

for (const aheadMs of [0, 120_000, -120_000]) {
  Deno.test(`[I-6] a lock keeps its expiry on a host whose clock is ${aheadMs} ms ahead, whatever the server's clock`, () => {
    using directory = temporaryDirectory();
    using libc = Libc.open();
    Deno.mkdirSync(`${directory.path}/${PRIVATE_DIRECTORY}`);
    let [now, serverEpochMs, delayMs] = [0, 5_000_000, 0];
    // Each host has its own wall clock, and sees the server's clock through file change times.
    const start = (run: number, epochMs: number) => {
      const changedMs = () => {
        const serverMs = serverEpochMs + now;
        now += delayMs;
        return serverMs;
      };
      const calls = { ...directCalls(libc, { bootMs: () => run * 3_600_000 + now }), changedMs };
      const limits = { lockFilesMax: 9, idleFilesMax: 9 };
      const host = new WorkerHost({
        calls,
        directory: directory.path,
        workerIndex: 0,
        run,
        wallMs: () => epochMs + now,
        limits,
      });
      host.perform({ op: "save", isSnapshot: true, entries: [] });
      return host;
    };
    const hosts = [start(1, FIXTURE_START_MS), start(2, FIXTURE_START_MS + aheadMs)] as const;
    const sign = () => hosts.forEach((host) => host.perform({ op: "sign", text: "{}" }));
    const [sinceMs, endsMs] = [FIXTURE_START_MS, FIXTURE_START_MS + 60_000];
    const command = { names: [name], mode: "EX", waitMs: 0 } as const;
    const lock = { command, entries: [], arrival: 1, sinceMs, endsMs, ttlMs: 60_000 };
    hosts[0].perform({
      op: "save",
      isSnapshot: false,
      entries: [["s", null, { graceMs: 9_000, sinceMs }], ["s", 1, lock]],
    });
    sign();
    // The server's clock steps, and later its responses are slow.
    serverEpochMs = 2 * FIXTURE_START_MS;
    sign();
    delayMs = 3_000;
    sign();
    // The second host takes over the session, and translates the expiry to its own clock.
    hosts[0].perform({ op: "leave", isEmpty: false });
    const found = hosts[1].perform({ op: "find", sessions: ["s"], isTakeover: true });
    hosts[1].perform({ op: "leave", isEmpty: true });
    for (const host of hosts) host.perform({ op: "close" });
    const taken = found.type === "found" && found.sessions.get("s");
    equal(taken && "requests" in taken && taken.requests.get(1)?.endsMs, endsMs + aheadMs);
  });
}
