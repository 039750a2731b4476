/**
 * A takeover without an election.
 *
 * @module
 */
import type { ActiveDaemon } from "../../../server/store/election.ts";
import { firstHead } from "../../../server/store/kv/failover/heads.ts";
import type { ClusterState, StoredHead, Terms } from "../../../server/store/kv/terms.ts";

/** Resolves to undefined if the head has changed since `state`, which by default is read first. */
export async function takeOver(
  terms: Terms,
  daemon: ActiveDaemon,
  { state, wallMs = Date.now() }: { state?: ClusterState; wallMs?: number } = {},
): Promise<StoredHead | undefined> {
  state ??= await terms.read();
  const head = firstHead({ ...state, head: state.stored?.head }, daemon.term, Math.floor(wallMs));
  return await terms.takeOver(state, head, daemon);
}
