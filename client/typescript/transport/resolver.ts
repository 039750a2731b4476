/**
 * Looks up host names so that slow DNS costs no lock. A silent name server delays each lookup by 5 s or more,
 * which is longer than a connection attempt. Attempts therefore share a running lookup, and use the previous
 * addresses while it is slow or failing.
 *
 * @module
 */
import { type LookupAddress, promises as dns } from "node:dns";
import { isIP, type LookupFunction } from "node:net";
import { isPermitted } from "../host.ts";
import { PENDING_LOOKUPS } from "./transport.ts";

/** How long a lookup may run before the host's previous addresses are used. */
const SLOW_LOOKUP_MS = 250;
/** The head start of each address over the next one (RFC 8305 section 5). */
const HEAD_START_MS = 250;

type Addresses = readonly LookupAddress[];

const knownAddresses = new Map<string, Addresses>();
const lookups = new Map<string, Promise<Addresses>>();

/** False for an IP address, and if Deno may connect only to certain names, which it has to look up itself. */
export function isResolvedHere(host: string): boolean {
  return isIP(host) === 0 && isPermitted({ name: "net" });
}

/** Resolves to at least one address. Rejects with an error that names DNS, and has the system's `code`. */
export function resolveHost(host: string): Promise<Addresses> {
  const running = lookups.get(host);
  if (running) return running;
  const known = knownAddresses.get(host);
  const lookup = startLookup(host);
  const result = !known ? lookup : new Promise<Addresses>((resolve, reject) => {
    const timer = setTimeout(resolve, SLOW_LOOKUP_MS, known);
    lookup.then(resolve, (error) => knownAddresses.has(host) ? resolve(known) : reject(error))
      .finally(() => clearTimeout(timer));
  });
  lookups.set(host, result);
  return result;
}

function startLookup(host: string): Promise<Addresses> {
  if (!knownAddresses.has(host)) PENDING_LOOKUPS.add(host);
  return dns.lookup(host, { all: true }).then((addresses) => {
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
}

/** Resolves to the addresses at which to dial a host. Rejects like {@link resolveHost}. */
export async function addressesOf(host: string): Promise<readonly string[]> {
  return isResolvedHere(host) ? (await resolveHost(host)).map(({ address }) => address) : [host];
}

/**
 * Calls `connect` with each address of a host in turn, without waiting long for a silent one. Resolves to the
 * first connection. Rejects with the last error, or with `signal.reason`, which does not stop the lookup.
 */
export async function connectToHost<T extends { close(): void }>(
  host: string,
  signal: AbortSignal,
  connect: (address: string, signal: AbortSignal) => Promise<T>,
): Promise<T> {
  signal.throwIfAborted();
  if (!isResolvedHere(host)) return await connect(host, signal);
  const over = new AbortController();
  let timer: ReturnType<typeof setTimeout> | undefined;
  return await new Promise<T>((resolve, reject) => {
    signal.addEventListener("abort", () => reject(signal.reason), { signal: over.signal });
    const untried: string[] = [];
    let pendingCount = 0;
    const tryNext = () => {
      clearTimeout(timer);
      if (over.signal.aborted || untried.length === 0) return;
      pendingCount++;
      timer = setTimeout(tryNext, HEAD_START_MS);
      connect(untried.shift()!, over.signal).then((connection) => {
        if (over.signal.aborted || signal.aborted) return connection.close();
        over.abort();
        resolve(connection);
      }, (error) => {
        pendingCount--;
        if (pendingCount + untried.length === 0) reject(error);
        else tryNext();
      });
    };
    addressesOf(host).then((addresses) => {
      untried.push(...addresses);
      tryNext();
    }, reject);
  }).finally(() => {
    clearTimeout(timer);
    over.abort();
  });
}

/** {@link resolveHost} as the `lookup` option of `net.connect`. */
export const lookupHost: LookupFunction = (host, { all }, callback) => {
  resolveHost(host).then(
    (addresses) =>
      all ? callback(null, [...addresses]) : callback(null, addresses[0]!.address, addresses[0]!.family),
    (error) => callback(error, []),
  );
};
