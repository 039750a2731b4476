/**
 * Uses one lease through the client library: acquires it, restores it by key as a worker would, renews it a
 * few times, and then releases or abandons it.
 *
 * @module
 */
import type { Client } from "../../client/client.ts";
import { LockLostError } from "../../client/errors.ts";
import type { Lease } from "../../client/lease.ts";
import type { Checker, ObservedLock, Request } from "./checker.ts";

type ObservedLease = ObservedLock & { lease: Lease };

export async function useLease(checker: Checker, client: Client, request: Request): Promise<void> {
  const { id, names, options, process: { world, random, host } } = request;
  const ttl = Number(options.ttl);
  const ownKey = random.oneIn(2) ? id : undefined;
  const lease = await client.lease(names, { ...options, ttl, key: ownKey, reason: id }).catch((error) => {
    checker.rejected(request, error);
    throw error;
  });
  const observed = observe(lease);
  if (!observed.held) return;
  const hold = checker.granted(request, observed);
  for (let steps = random.below(4); steps > 0 && observed.held; steps--) {
    await world.sleep(random.ms(ttl));
    const promisedUntilMs = world.nowMs + observed.remaining() / host.rate;
    try {
      if (random.oneIn(2)) await observed.lease.renew();
      else observed.lease = await client.restoreLease(lease.name, lease.key, { token: lease.token });
    } catch (error) {
      const isExcused = !(error instanceof LockLostError) || world.nowMs > promisedUntilMs ||
        checker.mayLoseValues || checker.mayBeUnsaved(hold) || checker.isRevoked(observed) ||
        checker.cluster.hasDiskFailed;
      world.check(isExcused, `[I-20] ${id} has ended early: ${error}`);
      throw error;
    }
  }
  if (random.oneIn(3)) await world.sleep(observed.remaining() + 100);
  else await observed.lease.release();
}

function observe(lease: Lease): ObservedLease {
  const { name, names, mode, token, tokens, slot, slots, value } = lease;
  return {
    ...{ lease, name, names, mode, token, tokens, slot, slots },
    // The client knows neither the lease's request id nor its session.
    id: 0,
    session: "",
    values: new Map(value && [[name, value]]),
    signal: new AbortController().signal,
    get held() {
      return this.remaining() > 0;
    },
    remaining() {
      return this.lease.remaining();
    },
  };
}
