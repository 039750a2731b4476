/**
 * What the shared journal needs to know about etcd.
 *
 * @module
 */
import type { KvTraits } from "../kv/driver.ts";
import { Keys } from "../kv/keys.ts";

/** What to check if no member responds. One that rejects a certificate just closes the connection. */
export const UNREACHABLE_ADVICE =
  "check that etcd is running, the URL scheme (http or https), and --etcd-ca, --etcd-cert and --etcd-key";

export const ETCD: KvTraits = {
  guarantee: "etcd",
  // etcd drops proposals silently when its leader changes, so an early retry shortens the pause.
  timeoutMsMin: 500,
  outages: {
    "no-space": "etcd's database is full.",
    "denied": "etcd rejects this server's credentials.",
    "replaced": "etcd was replaced or restored from a snapshot, and this server must be restarted.",
    "failed": "etcd is not responding.",
  },
  unreachableAdvice: UNREACHABLE_ADVICE,
};

/** Returns the keys below `--etcd-prefix`. */
export function etcdKeys(prefix: string): Keys {
  return new Keys(prefix, `the etcd keys under "${prefix}"`);
}
