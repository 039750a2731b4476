/**
 * Converts the records of earlier formats. A journal in a database keeps its old chunks until its next
 * snapshot, so it can mix formats, and a record must show by itself whether it needs converting. Never give a
 * former name a new meaning.
 *
 * @module
 */
import { isFields } from "../../../client/protocol/codec.ts";

/** Returns a record in the current format. A record that it does not recognize is returned unchanged. */
export function upgradeRecord(record: object): object {
  // Format 1 has two names for a session's last resume id, and for the secret from which leases' ids derive.
  if (Array.isArray(record)) {
    const [id, lock, session] = record;
    if (lock !== null || !isFields(session) || !("lastAttempt" in session)) return record;
    const { lastAttempt, ...rest } = session;
    return [id, lock, { ...rest, lastResumeId: lastAttempt }];
  }
  const isFormerSecret = isFields(record) && record.map === "secrets" && record.key === "lock-keys";
  return isFormerSecret ? { ...record, key: "lease-keys" } : record;
}
