/**
 * Looks up host names so that slow DNS costs no lock. A silent name server delays each lookup by 5 s or more,
 * which is longer than a connection attempt. Attempts therefore share a running lookup, and use the previous
 * addresses while it is slow or failing.
 *
 * @module
 */
import { type LookupAddress, promises as dns } from "node:dns";
import type { LookupFunction } from "node:net";
import { PENDING_LOOKUPS } from "./transport.ts";

/** How long to wait for a lookup if the host's previous addresses are known. */
const SLOW_LOOKUP_MS = 250;

const knownAddresses = new Map<string, readonly LookupAddress[]>();
const lookups = new Map<string, Promise<readonly LookupAddress[]>>();

/** Resolves to at least one address. Rejects with an error that names DNS, and has the system's `code`. */
export async function resolveHost(host: string): Promise<readonly LookupAddress[]> {
  const lookup = lookups.get(host) ?? startLookup(host);
  const known = knownAddresses.get(host);
  if (!known) return await lookup;
  let timer: ReturnType<typeof setTimeout> | undefined;
  const slow = new Promise<typeof known>((resolve) => timer = setTimeout(resolve, SLOW_LOOKUP_MS, known));
  const fresh = lookup.catch((error) => knownAddresses.get(host) ?? Promise.reject(error));
  return await Promise.race([fresh, slow]).finally(() => clearTimeout(timer));
}

function startLookup(host: string): Promise<readonly LookupAddress[]> {
  const lookup = dns.lookup(host, { all: true }).then((addresses) => {
    knownAddresses.set(host, addresses);
    return addresses;
  }, (cause) => {
    const { code = "EAI_FAIL" } = cause;
    // The name is gone, so its previous address may now belong to another host.
    if (code === "ENOTFOUND") knownAddresses.delete(host);
    throw Object.assign(new Error(`the DNS lookup of ${host} failed with ${code}`, { cause }), { code });
  }).finally(() => {
    lookups.delete(host);
    PENDING_LOOKUPS.delete(host);
  });
  lookups.set(host, lookup);
  if (!knownAddresses.has(host)) PENDING_LOOKUPS.add(host);
  return lookup;
}

/** {@link resolveHost} as the `lookup` option of `net.connect`. */
export const lookupHost: LookupFunction = (host, { all }, callback) => {
  resolveHost(host).then(
    (addresses) =>
      all ? callback(null, [...addresses]) : callback(null, addresses[0]!.address, addresses[0]!.family),
    (error) => callback(error, []),
  );
};
