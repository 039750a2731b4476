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

const SELF: HostIdentity = { hostname: "app3", identifier: "", bootId: "b1", address: "10.0.0.3" };
const DUPLICATE: HostIdentity = { ...SELF, bootId: "b2", address: "10.0.0.4" };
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
  onSleep = () => {};

  /** Registers a daemon in the roster. */
  register(daemon: string, host: HostIdentity) {
    const entry = new Registration({ daemon, host, wallMs: () => this.nowMs, onCollision: () => {} });
    const roster = new Roster(new DirectFiles(this.#calls), `${this.#directory.path}/roster`);
    const sign = () => void roster.register(entry.text());
    sign();
    return { sign, close: () => roster.close() };
  }

  /** Adds a roster entry without a lock, as if the daemon was killed or the server dropped its lock. */
  addUnlockedEntry(daemon: string, host: HostIdentity): void {
    const entry = new Registration({ daemon, host, wallMs: () => this.nowMs, onCollision: () => {} });
    const text = entry.text().padEnd(511) + "\n";
    Deno.writeTextFileSync(`${this.#directory.path}/roster`, text);
  }

  probe(): Record<string, Finding> {
    const facts: NfsFacts = { mount: MOUNT, nfsLeaseMs: 10_000, recoversLostLocks: false, host: SELF };
    const findings = probeNfs({
      calls: { ...this.#calls, changedMs: () => this.nowMs + this.serverAheadMs },
      rosterPath: `${this.#directory.path}/roster`,
      trialPath: `${this.#directory.path}/trial`,
      facts,
      wallMs: () => this.nowMs,
      sleep: (ms) => {
        this.sleptMs += ms;
        this.nowMs += ms;
        this.onSleep();
      },
    });
    return Object.fromEntries(findings.map((finding) => [finding.check, finding]));
  }

  verdicts(): Record<string, string> {
    return Object.fromEntries(Object.entries(this.probe()).map(([check, { verdict }]) => [check, verdict]));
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
  const other = fixture.register("app4[1]", { ...DUPLICATE, hostname: "app4" });
  const same = fixture.register("app3[2]", SELF);
  const good = fixture.probe();
  equal(good["other hosts"]?.verdict, "ok");
  match(good["two daemons"]?.text ?? "", /app4\[1\], app3\[2\] are visible/);
  const duplicate = fixture.register("app3[3]", DUPLICATE);
  equal(fixture.probe()["other hosts"]?.verdict, "fail");
  equal(fixture.sleptMs, 0, "the probe does not wait if the duplicate's lock is visible");
  for (const daemon of [other, same, duplicate]) daemon.close();
  equal(fixture.probe()["other hosts"]?.verdict, "ok");
});

Deno.test("probeNfs watches a duplicate host without a lock until its heartbeat arrives or is overdue", () => {
  using fixture = new Fixture();
  fixture.addUnlockedEntry("app3[3]", DUPLICATE);
  equal(fixture.probe()["other hosts"]?.verdict, "ok", "a duplicate without heartbeats counts as dead");
  const watchedMs = fixture.sleptMs;
  ok(watchedMs > 2 * 10_000 / 4, "the probe waits for more than two heartbeat intervals");
  fixture.onSleep = () => fixture.addUnlockedEntry("app4[1]", { ...DUPLICATE, hostname: "app4" });
  equal(fixture.probe()["other hosts"]?.verdict, "ok", "another host has replaced the duplicate's entry");
  fixture.addUnlockedEntry("app3[3]", DUPLICATE);
  fixture.sleptMs = 0;
  fixture.onSleep = () => fixture.addUnlockedEntry("app3[3]", DUPLICATE);
  deepEqual(
    fixture.verdicts(),
    { "other hosts": "fail" },
    "a live duplicate fails the check, and the other checks are omitted",
  );
  ok(fixture.sleptMs < watchedMs / 4, "the probe stops at the first heartbeat");
  fixture.onSleep = () => {};
  fixture.sleptMs = 0;
  fixture.nowMs += 3_600_000;
  equal(fixture.probe()["other hosts"]?.verdict, "ok");
  equal(fixture.sleptMs, 0, "the probe does not wait for an old entry");
});

Deno.test("probeNfs reports an unreadable roster", () => {
  using fixture = new Fixture();
  fixture.register("app4[1]", { ...DUPLICATE, hostname: "app4" }).close();
  fixture.files.fail({ errno: ERRNO.EACCES, kind: "open" });
  const { "other hosts": found } = fixture.probe();
  equal(found?.verdict, "fail");
  match(found.text, /roster: EACCES/);
  match(found.advice ?? "", /read and write permission/);
  deepEqual(fixture.files.openDescriptors, []);
});
