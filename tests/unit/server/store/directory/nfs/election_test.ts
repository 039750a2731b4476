import { equal } from "node:assert/strict";
import { SILENT_LOG } from "../../../../../../server/runtime/log.ts";
import { NfsElection, TAKEOVER_MS } from "../../../../../../server/store/directory/nfs/election.ts";
import { type Candidate, repairingDaemon } from "../../../../../../server/store/election.ts";
import { DIRECTORY, FakeNfs, FakeTerm } from "../../../../../support/faults/fake_nfs.ts";

Deno.test("[I-23] a standby that backs off leaves a silent daemon in place for longer", async () => {
  const nfs = new FakeNfs();
  {
    using silent = new FakeTerm(nfs, 1);
    await silent.takeOver();
  }
  let nowMs = 0;
  const election = new NfsElection({
    directory: DIRECTORY,
    threads: nfs.threads(),
    host: { hostname: "other", identifier: "", bootId: "", address: "" },
    clock: { now: () => nowMs, wallMs: Date.now },
    log: SILENT_LOG,
    validForMs: 10_000,
    stepDownMs: 9_000,
  });
  using _election = { [Symbol.dispose]: () => election.close() };
  const candidate: Candidate = {
    daemon: repairingDaemon(),
    isEligible: true,
    delayFactor: () => 4,
    follow: () => "silent",
    onOutage() {},
  };
  const winsAt = async (ms: number) => {
    nowMs = ms;
    return await election.poll(candidate) !== undefined;
  };

  equal(await winsAt(0), false);
  equal(await winsAt(4 * TAKEOVER_MS - 1), false);
  equal(await winsAt(4 * TAKEOVER_MS), true);
});
