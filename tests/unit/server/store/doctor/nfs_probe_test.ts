// The live NFS checks, run on local files: other daemons in the roster, duplicate client identities, and the
// server's clock.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { Libc } from "../../../../../ffi/libc.ts";
import type { Finding } from "../../../../../server/store/doctor/finding.ts";
import type { NfsFacts } from "../../../../../server/store/directory/nfs/mount.ts";
import { probeNfs } from "../../../../../server/store/doctor/nfs.ts";
import { DirectFiles } from "../../../../../server/store/directory/nfs/direct_files.ts";
import { type HostIdentity, Registration, Roster } from "../../../../../server/store/directory/nfs/roster.ts";
import { temporaryDirectory } from "../../../../support/daemon.ts";
import { FaultyFiles } from "../../../../support/faulty_files.ts";
import { directCalls } from "../../../../support/inline_worker_pool.ts";
import { FIXTURE_START_MS } from "../../../../support/store_fixture.ts";

const ME: HostIdentity = { hostname: "app3", identifier: "", bootId: "b1", address: "10.0.0.3" };
const TWIN: HostIdentity = { ...ME, bootId: "b2", address: "10.0.0.4" };
const MOUNT = {
  type: "nfs4",
  point: "/srv/locks",
  source: "nas:/locks",
  options: ["rw", "vers=4.2", "hard"],
};

/** A roster in a temporary directory, and a host that probes it. */
class Fixture implements Disposable {
  readonly #directory = temporaryDirectory();
  readonly #libc = Libc.open();
  readonly files = new FaultyFiles(this.#libc);
  readonly #calls = directCalls(this.files, { bootMs: () => 0 });
  nowMs = FIXTURE_START_MS;
  /** How far the server's clock is ahead. */
  serverAheadMs = 0;
  sleptMs = 0;
  /** Runs whenever the probe sleeps. */
  meanwhile = () => {};

  /** Registers a daemon in the roster. */
  enter(daemon: string, host: HostIdentity) {
    const entry = new Registration({ daemon, host, wallMs: () => this.nowMs, onCollision: () => {} });
    const roster = new Roster(new DirectFiles(this.#calls), `${this.#directory.path}/roster`);
    const sign = () => void roster.register(entry.text());
    sign();
    return { sign, close: () => roster.close() };
  }

  /** Adds a roster entry without a lock, as if the daemon was killed or the server dropped its lock. */
  leave(daemon: string, host: HostIdentity): void {
    const entry = new Registration({ daemon, host, wallMs: () => this.nowMs, onCollision: () => {} });
    const text = entry.text().padEnd(511) + "\n";
    Deno.writeTextFileSync(`${this.#directory.path}/roster`, text);
  }

  tried(): Record<string, Finding> {
    const facts: NfsFacts = { mount: MOUNT, leaseMs: 10_000, recoversLostLocks: false, host: ME };
    const findings = probeNfs({
      calls: { ...this.#calls, changedMs: () => this.nowMs + this.serverAheadMs },
      rosterPath: `${this.#directory.path}/roster`,
      trialPath: `${this.#directory.path}/trial`,
      facts,
      wallMs: () => this.nowMs,
      sleep: (ms) => {
        this.sleptMs += ms;
        this.nowMs += ms;
        this.meanwhile();
      },
    });
    return Object.fromEntries(findings.map((finding) => [finding.check, finding]));
  }

  verdicts(): Record<string, string> {
    return Object.fromEntries(Object.entries(this.tried()).map(([check, { verdict }]) => [check, verdict]));
  }

  [Symbol.dispose](): void {
    this.#directory[Symbol.dispose]();
    this.#libc[Symbol.dispose]();
  }
}

Deno.test("probeNfs finds no peers in a new directory, leaves no files, and checks the server's clock", () => {
  using fixture = new Fixture();
  const verdicts = { "other hosts": "ok", "two daemons": "skip", "server clock": "ok" };
  deepEqual(fixture.verdicts(), verdicts);
  equal(fixture.sleptMs, 0);
  deepEqual(fixture.files.openDescriptors, []);
  fixture.serverAheadMs = 60_000;
  deepEqual(fixture.verdicts(), { ...verdicts, "server clock": "warn" });
});

Deno.test("probeNfs sees live daemons and rejects a duplicate client identity", () => {
  using fixture = new Fixture();
  const other = fixture.enter("app4[1]", { ...TWIN, hostname: "app4" });
  const same = fixture.enter("app3[2]", ME);
  const good = fixture.tried();
  equal(good["other hosts"]?.verdict, "ok");
  match(good["two daemons"]?.text ?? "", /app4\[1\], app3\[2\] are visible/);
  const twin = fixture.enter("app3[3]", TWIN);
  equal(fixture.tried()["other hosts"]?.verdict, "fail");
  equal(fixture.sleptMs, 0, "its lock is seen: nothing is to be waited for");
  for (const daemon of [other, same, twin]) daemon.close();
  equal(fixture.tried()["other hosts"]?.verdict, "ok");
});

Deno.test("probeNfs watches a duplicate host without a lock until its heartbeat arrives or is overdue", () => {
  using fixture = new Fixture();
  fixture.leave("app3[3]", TWIN);
  equal(fixture.tried()["other hosts"]?.verdict, "ok", "it does not write any more");
  const watchedMs = fixture.sleptMs;
  ok(watchedMs > 2 * 10_000 / 4, "a daemon writes four times in a lease time");
  fixture.meanwhile = () => fixture.leave("app4[1]", { ...TWIN, hostname: "app4" });
  equal(fixture.tried()["other hosts"]?.verdict, "ok", "its place is somebody else's now");
  fixture.leave("app3[3]", TWIN);
  fixture.sleptMs = 0;
  fixture.meanwhile = () => fixture.leave("app3[3]", TWIN);
  deepEqual(
    fixture.verdicts(),
    { "other hosts": "fail" },
    "it lives, and nothing more is asked of the server",
  );
  ok(fixture.sleptMs < watchedMs / 4, "it is seen as soon as it writes");
  fixture.meanwhile = () => {};
  fixture.sleptMs = 0;
  fixture.nowMs += 3_600_000;
  equal(fixture.tried()["other hosts"]?.verdict, "ok");
  equal(fixture.sleptMs, 0, "nobody waits for one that wrote long ago");
});

Deno.test("probeNfs reports an unreadable roster", () => {
  using fixture = new Fixture();
  fixture.enter("app4[1]", { ...TWIN, hostname: "app4" }).close();
  fixture.files.fail({ errno: ERRNO.EACCES, kind: "open" });
  const { "other hosts": found } = fixture.tried();
  equal(found?.verdict, "fail");
  match(found.text, /roster: EACCES/);
  match(found.advice ?? "", /read and write permission/);
  deepEqual(fixture.files.openDescriptors, []);
});
