// The roster, and detection of hosts with the same NFS client identity.
import { deepEqual, equal, ok, throws } from "node:assert/strict";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import { Libc } from "../../../../../../ffi/libc.ts";
import { DirectFiles } from "../../../../../../server/store/directory/nfs/direct_files.ts";
import {
  type HostIdentity,
  identitiesCollide,
  parseRosterEntry,
  Registration,
  Roster,
  ROSTER_CELL_BYTES,
  ROSTER_CELLS,
  RosterError,
} from "../../../../../../server/store/directory/nfs/roster.ts";
import { temporaryDirectory } from "../../../../../support/daemon.ts";
import { FaultyFiles } from "../../../../../support/faulty_files.ts";
import { forgetfulFiles } from "../../../../../support/forgetful_files.ts";
import { directCalls } from "../../../../../support/inline_worker_pool.ts";

class Files extends FaultyFiles {
  isBroken(): boolean {
    return false;
  }
}

Deno.test("Roster gives each daemon a cell, lists the others, and frees the cell on close", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const files = new Files(libc);
  const path = `${directory.path}/roster`;
  const rosters = [1, 2, 3].map(() => new Roster(files, path));
  deepEqual([...(rosters[0] as Roster).read()], [], "the roster starts empty");
  deepEqual([...Deno.readDirSync(directory.path)], []);
  rosters.forEach((roster, index) => roster.register(`{"n":${index}}`));
  // Registering again replaces a daemon's own entry and returns those of its peers.
  deepEqual(rosters[0]?.register(`{"n":"new"}`), [`{"n":1}`, `{"n":2}`]);
  const observer = new Roster(files, path);
  deepEqual([...observer.read().values()], [`{"n":"new"}`, `{"n":1}`, `{"n":2}`]);
  deepEqual([0, 1, 2, 3].map((index) => observer.isAlive(index)), [true, true, true, false]);
  rosters[1]?.close();
  deepEqual([...observer.read().keys()], [0, 2]);
  equal(observer.isAlive(1), false);
  rosters[1]?.register(`{"n":"again"}`);
  equal(observer.read().get(1), `{"n":"again"}`);
  for (const roster of [...rosters, observer]) roster.close();
  deepEqual(files.openDescriptors, []);
});

Deno.test("Roster reacquires a cell after the server drops its lock", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const { calls, forget } = forgetfulFiles(libc);
  const files = new FaultyFiles(calls);
  const path = `${directory.path}/roster`;
  const roster = new Roster(new DirectFiles(directCalls(files, { bootMs: () => 0 })), path);
  roster.register(`{"n":1}`);
  // After the NFS server drops the lock, one write fails and the next takes the cell again.
  forget();
  throws(() => roster.register(`{"n":2}`), /Cannot write .*roster: EIO/);
  roster.register(`{"n":3}`);
  const observer = new Roster(new Files(libc), path);
  deepEqual([...observer.read()], [[0, `{"n":3}`]]);
  equal(observer.isAlive(0), true);
  for (const one of [roster, observer]) one.close();
  deepEqual(files.openDescriptors, []);
});

Deno.test("Roster reports oversized entries, I/O errors and a full roster", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const files = new Files(libc);
  const roster = new Roster(files, `${directory.path}/roster`);
  roster.register(`{"n":2}`);
  throws(() => roster.register("x".repeat(ROSTER_CELL_BYTES)), RosterError);
  files.fail({ errno: ERRNO.EIO, kind: "write" });
  throws(() => roster.register(`{"n":3}`), /Cannot write .*roster: EIO/);
  files.heal();
  const others = Array.from(
    { length: ROSTER_CELLS - 1 },
    () => new Roster(files, `${directory.path}/roster`),
  );
  for (const other of others) other.register("{}");
  throws(
    () => new Roster(files, `${directory.path}/roster`).register("{}"),
    /limit of 64 daemons is reached/,
  );
  for (const fd of files.openDescriptors) files.close(fd);
});

const HOST: HostIdentity = { hostname: "app3", identifier: "", bootId: "b1", address: "10.0.0.3" };

Deno.test("identitiesCollide detects distinct hosts with the same name and identifier", () => {
  equal(identitiesCollide(HOST, HOST), false, "two daemons of one host");
  equal(identitiesCollide(HOST, { ...HOST, bootId: "b2" }), true);
  equal(
    identitiesCollide(HOST, { ...HOST, address: "10.0.0.4" }),
    true,
    "two network namespaces of one kernel",
  );
  equal(identitiesCollide(HOST, { ...HOST, bootId: "b2", identifier: "x" }), false);
  equal(identitiesCollide(HOST, { ...HOST, bootId: "b2", hostname: "app4" }), false);
});

Deno.test("Registration stops the newer of two colliding daemons, and ignores dead ones", () => {
  const collisions: string[] = [];
  let wallMs = 100;
  const entry = (daemon: string, host: HostIdentity) =>
    new Registration({
      daemon,
      host,
      wallMs: () => wallMs,
      onCollision: (peer) => collisions.push(`${daemon} for ${peer.daemon}`),
    });
  const earlier = entry("one", HOST);
  wallMs = 200;
  const later = entry("two", { ...HOST, bootId: "b2" });
  const unrelated = entry("three", { ...HOST, hostname: "app4" });
  const texts = () => [earlier, later, unrelated].map((registration) => registration.text());
  // The oldest entry also collides, but is never refreshed, so its daemon counts as dead.
  const dead = JSON.stringify({ ...parseRosterEntry(earlier.text()), daemon: "dead", since: 1 });
  ok(parseRosterEntry(dead));
  for (wallMs = 300; wallMs <= 500; wallMs += 100) {
    for (const registration of [earlier, later, unrelated]) registration.checkPeers([...texts(), dead]);
  }
  deepEqual([...new Set(collisions)], ["two for one"]);
});

Deno.test("parseRosterEntry rejects malformed entries", () => {
  for (const text of ["", "{", "{}", `{"daemon":1}`, "[]"]) equal(parseRosterEntry(text), undefined, text);
});
