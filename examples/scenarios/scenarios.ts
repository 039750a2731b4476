/**
 * The failure scenarios from `docs/internals/invariants.md`.
 *
 * @module
 */
import { LockError, LockLostError } from "../../mod.ts";
import { StaleTokenError } from "../fencing/stale_token_error.ts";
import { GuardedNumber } from "../guarded_resource.ts";
import type { Fixture } from "./fixture.ts";

export interface Scenario {
  readonly title: string;
  run(fixture: Fixture): Promise<void>;
}

export const SCENARIOS: readonly Scenario[] = [
  {
    title: "A holder crashes: the next waiter gets the lock immediately, even on another daemon",
    async run(fixture) {
      const [here, there] = [await fixture.daemon(), await fixture.daemon()];
      const { subprocess, token } = await fixture.holder(here, "invoice/42");
      const next = (await fixture.client(there, { name: "next" })).acquire("invoice/42");
      fixture.log(`held with token ${token}; killing the holder with SIGKILL`);
      subprocess.kill("SIGKILL");
      const lock = await next;
      fixture.log(`granted at the other daemon with token ${lock.token}`);
      fixture.expect(lock.token > token, "the token increased");
    },
  },
  {
    title: "The active daemon is killed: a holder without a grace period is notified, and its lock passes on",
    async run(fixture) {
      const [here, there] = [await fixture.daemon(), await fixture.daemon()];
      const held = await (await fixture.client(here, { name: "holder" })).acquire("invoice/42");
      const notified = new Promise((resolve) => held.signal.addEventListener("abort", resolve));
      const next = (await fixture.client(there, { name: "next" })).acquire("invoice/42");
      here.kill("SIGKILL");
      const lock = await next;
      await notified;
      fixture.log(
        `granted at the other daemon with token ${lock.token}; the old holder's signal is aborted: ${held.signal.aborted}`,
      );
      fixture.expect(held.signal.reason instanceof LockLostError, "the old holder was notified");
      fixture.expect(lock.token > held.token, "the token increased");
    },
  },
  {
    title: "A holder is paused past its TTL: it loses the lock, is notified, and its token is rejected",
    async run(fixture) {
      const daemon = await fixture.daemon();
      const resource = new GuardedNumber();
      const { subprocess, token } = await fixture.holder(daemon, "invoice/42", 400);
      const oldValue = resource.read(token);
      subprocess.kill("SIGSTOP");
      fixture.log(`the holder read with token ${token}, and is paused now`);
      const lock = await (await fixture.client(daemon, { name: "next" })).acquire("invoice/42");
      const nextValue = resource.read(lock.token);
      fixture.log(`the lock expired; the next holder read with token ${lock.token}`);
      subprocess.kill("SIGCONT");
      fixture.log(`the old holder resumes and reports: ${await subprocess.nextLine()}`);
      let refused = false;
      try {
        resource.write(oldValue + 1, token);
      } catch (error) {
        if (!(error instanceof StaleTokenError)) throw error;
        fixture.log(`its late write: ${error.message}`);
        refused = true;
      }
      fixture.expect(refused && resource.value === nextValue, "the late write was refused");
      resource.write(nextValue + 1, lock.token);
      fixture.log(`the next holder wrote ${resource.value}`);
    },
  },
  {
    title: "The active daemon stops: a standby takes over, and a holder with a grace period keeps its lock",
    async run(fixture) {
      const [active, standby] = [await fixture.daemon(), await fixture.daemon()];
      const holder = await fixture.client(standby, { name: "holder", grace: "10s" });
      const lock = await holder.acquire("invoice/42");
      const waiting = (await fixture.client(standby, { name: "waiter", grace: "10s" })).acquire("invoice/42");
      while ((await holder.who("invoice/42")).waitingCount === 0);
      active.kill("SIGTERM");
      fixture.expect((await active.ended).code === 0, "the daemon exited with status 0");
      fixture.expect(await lock.verify(), "the lock was kept");
      fixture.log(`the standby has taken over; the lock is still held with token ${lock.token}`);
      await lock.release();
      fixture.log(`released; the waiter was granted the lock with token ${(await waiting).token}`);
    },
  },
  {
    title: "The file of a held lock is deleted: verifying the lock reports its loss",
    async run(fixture) {
      const daemon = await fixture.daemon();
      const lock = await (await fixture.client(daemon, { name: "holder" })).acquire("nightly");
      Deno.removeSync(`${fixture.directory}/nightly.lck`);
      fixture.expect(!await lock.verify(), "the lock was lost");
      fixture.log(`lost: ${(lock.signal.reason as Error).message}`);
    },
  },
  {
    title: "An administrator breaks a lock by token: repeating the break does not affect the next holder",
    async run(fixture) {
      const daemon = await fixture.daemon();
      const [holder, admin] = [
        await fixture.client(daemon, { name: "stuck" }),
        await fixture.client(daemon, { name: "admin" }),
      ];
      const lock = await holder.acquire("invoice/42");
      await admin.break("invoice/42", { token: lock.token, reason: "the host is gone" });
      const next = await admin.acquire("invoice/42");
      fixture.log(
        `broken; next token ${next.token}; the holder received: ${(lock.signal.reason as Error).message}`,
      );
      const late: unknown = await admin.break("invoice/42", { token: lock.token, reason: "again" }).catch((
        error: unknown,
      ) => error);
      fixture.expect(late instanceof LockError && late.code === "STALE_TOKEN", "the late break was refused");
      fixture.log(`the same break again: ${(late as LockError).code}`);
    },
  },
  {
    title: "Two owners lock a and b in opposite order: exactly one gets a deadlock error with the cycle",
    async run(fixture) {
      const client = await fixture.client(await fixture.daemon(), { name: "both" });
      const [one, two] = [client.owner("one"), client.owner("two")];
      await one.acquire("a");
      const second = await two.acquire("b");
      const waits = one.acquire("b");
      const refusal: unknown = await two.acquire("a").catch((error: unknown) => error);
      fixture.expect(
        refusal instanceof LockError && refusal.code === "DEADLOCK",
        "the second owner was refused",
      );
      fixture.log(`two: ${(refusal as LockError).message}`);
      await second.release();
      fixture.log(`owner two releases b; owner one acquires it with token ${(await waits).token}`);
    },
  },
];
