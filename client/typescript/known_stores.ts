/**
 * Notices when a client's addresses lead to different stores, each of which would grant the same lock
 * ([P-185]). `docs/internals/design/clients.md` explains the rules, which all clients share.
 *
 * @module
 */
import { ConnectionError } from "./errors.ts";

/** How many times in a row an address must report a store that has come back, before it is trusted again. */
const CONFIRMATIONS = 8;

interface Sighting {
  readonly storeId: string;
  /** The store that the address had before. */
  readonly formerId?: string | undefined;
  /** The confirmations that are still missing. */
  readonly doubts: number;
}

/** The latest store of each address. An address that does not respond keeps its entry. */
export class KnownStores {
  readonly #sightings = new Map<string, Sighting>();

  /** Records a hello response, and returns an error if a new session at that address must not be used. */
  meet(address: string, storeId: string | undefined): ConnectionError | undefined {
    if (storeId === undefined) return undefined;
    const last = this.#sightings.get(address);
    // A replaced store stays away. One that comes back is probably behind a load balancer, beside the other.
    const sighting = last?.storeId === storeId
      ? { ...last, doubts: Math.max(last.doubts - 1, 0) }
      : { storeId, formerId: last?.storeId, doubts: last?.formerId === storeId ? CONFIRMATIONS : 0 };
    this.#sightings.set(address, sighting);
    for (const [other, seen] of this.#sightings) {
      if (seen.storeId !== storeId) return mismatch(`${other} and ${address}`);
    }
    return sighting.doubts > 0 ? mismatch(`the servers behind ${address}`) : undefined;
  }
}

function mismatch(servers: string): ConnectionError {
  const message = `${servers} do not share a store, and could grant the same lock twice. ` +
    "Start all servers on one store, or correct the client's addresses and restart it.";
  return new ConnectionError(message, { code: "STORE_MISMATCH" });
}
