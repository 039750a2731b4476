/**
 * The failure scenarios from `docs/internals/guarantees.md`.
 *
 * @module
 */
import { LockError, LockLostError } from "../../mod.ts";
import { StaleTokenError } from "../fencing/stale_token_error.ts";
import { GuardedNumber } from "../guarded_resource.ts";
import type { Stage } from "./stage.ts";

export interface Story {
  readonly title: string;
  play(stage: Stage): Promise<void>;
}

export const STORIES: readonly Story[] = [
  {
    title: "A holder crashes: the next waiter gets the lock immediately, even on another daemon",
    async play(stage) {
      const [here, there] = [await stage.daemon(), await stage.daemon()];
      const { actor, token } = await stage.holder(here, "invoice/42");
      const next = (await stage.client(there, { name: "next" })).acquire("invoice/42");
      stage.log(`held with token ${token}; killing the holder with SIGKILL`);
      actor.kill("SIGKILL");
      const lock = await next;
      stage.log(`granted at the other daemon with token ${lock.token}`);
      stage.expect(lock.token > token, "the token increased");
    },
  },
  {
    title: "A daemon is killed with SIGKILL: its holders are notified and its locks are released",
    async play(stage) {
      const [here, there] = [await stage.daemon(), await stage.daemon()];
      const held = await (await stage.client(here, { name: "holder" })).acquire("invoice/42");
      const notified = new Promise((resolve) => held.signal.addEventListener("abort", resolve));
      const next = (await stage.client(there, { name: "next" })).acquire("invoice/42");
      here.kill("SIGKILL");
      const lock = await next;
      await notified;
      stage.log(
        `granted at the other daemon with token ${lock.token}; the old holder's signal is aborted: ${held.signal.aborted}`,
      );
      stage.expect(held.signal.reason instanceof LockLostError, "the old holder was notified");
      stage.expect(lock.token > held.token, "the token increased");
    },
  },
  {
    title: "A holder is paused past its TTL: it loses the lock, is notified, and its token is rejected",
    async play(stage) {
      const daemon = await stage.daemon();
      const resource = new GuardedNumber();
      const { actor, token } = await stage.holder(daemon, "invoice/42", 400);
      const oldValue = resource.read(token);
      actor.kill("SIGSTOP");
      stage.log(`the holder read with token ${token}, and is paused now`);
      const lock = await (await stage.client(daemon, { name: "next" })).acquire("invoice/42");
      const nextValue = resource.read(lock.token);
      stage.log(`the lock expired; the next holder read with token ${lock.token}`);
      actor.kill("SIGCONT");
      stage.log(`the old holder resumes and reports: ${await actor.nextLine()}`);
      let refused = false;
      try {
        resource.write(oldValue + 1, token);
      } catch (error) {
        if (!(error instanceof StaleTokenError)) throw error;
        stage.log(`its late write: ${error.message}`);
        refused = true;
      }
      stage.expect(refused && resource.value === nextValue, "the late write was refused");
      resource.write(nextValue + 1, lock.token);
      stage.log(`the next holder wrote ${resource.value}`);
    },
  },
  {
    title: "A daemon drains: waiters move to another daemon while holders finish",
    async play(stage) {
      const [here, there] = [await stage.daemon(), await stage.daemon()];
      const holder = await stage.client(here, { name: "holder" });
      const lock = await holder.acquire("invoice/42");
      const waiting = (await stage.client(here, { name: "waiter" })).acquire("invoice/42").catch((
        error: unknown,
      ) => error);
      while ((await holder.who("invoice/42")).waitingCount === 0);
      here.kill("SIGTERM");
      const refusal = await waiting;
      stage.expect(
        refusal instanceof LockError && refusal.code === "DRAINING",
        "the waiter received DRAINING",
      );
      stage.log(`the waiter received ${(refusal as LockError).code}; the lock is still held: ${lock.held}`);
      const elsewhere = (await stage.client(there, { name: "waiter" })).acquire("invoice/42");
      await lock.release();
      stage.log(`released; the other daemon granted the lock with token ${(await elsewhere).token}`);
      stage.expect((await here.ended).code === 0, "the daemon exited with status 0");
    },
  },
  {
    title: "The file of a held lock is deleted: the holder is notified",
    async play(stage) {
      const daemon = await stage.daemon();
      const lock = await (await stage.client(daemon, { name: "holder" })).acquire("nightly");
      const lost = new Promise((resolve) => lock.signal.addEventListener("abort", resolve));
      Deno.removeSync(`${stage.directory}/nightly.lck`);
      await lost;
      stage.log(`lost: ${(lock.signal.reason as Error).message}`);
    },
  },
  {
    title: "An administrator breaks a lock by token: repeating the break does not affect the next holder",
    async play(stage) {
      const daemon = await stage.daemon();
      const [holder, admin] = [
        await stage.client(daemon, { name: "stuck" }),
        await stage.client(daemon, { name: "admin" }),
      ];
      const lock = await holder.acquire("invoice/42");
      await admin.break("invoice/42", { token: lock.token, reason: "the host is gone" });
      const next = await admin.acquire("invoice/42");
      stage.log(
        `broken; next token ${next.token}; the holder received: ${(lock.signal.reason as Error).message}`,
      );
      const late: unknown = await admin.break("invoice/42", { token: lock.token, reason: "again" }).catch((
        error: unknown,
      ) => error);
      stage.expect(late instanceof LockError && late.code === "STALE_TOKEN", "the late break was refused");
      stage.log(`the same break again: ${(late as LockError).code}`);
    },
  },
  {
    title: "Two owners lock a and b in opposite order: exactly one gets a deadlock error with the cycle",
    async play(stage) {
      const client = await stage.client(await stage.daemon(), { name: "both" });
      const [one, two] = [client.owner("one"), client.owner("two")];
      await one.acquire("a");
      const second = await two.acquire("b");
      const waits = one.acquire("b");
      const refusal: unknown = await two.acquire("a").catch((error: unknown) => error);
      stage.expect(refusal instanceof LockError && refusal.code === "DEADLOCK", "the second one was refused");
      stage.log(`two: ${(refusal as LockError).message}`);
      await second.release();
      stage.log(`owner two releases b; owner one acquires it with token ${(await waits).token}`);
    },
  },
];
