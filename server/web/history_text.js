/**
 * Describes history entries. Pure.
 *
 * @module
 */
/** @import { HISTORY_OUTCOMES } from "../../client/protocol/history.ts" */
/** @import { HistoryEntry, ServerPeriod } from "../../client/protocol/messages.ts" */
import { clockTime, duration, isStandby, kindText, limitText, nameAndHostOf } from "./format.js";

/** The type keeps these texts equal to the CLI's. @type {typeof HISTORY_OUTCOMES} */
const OUTCOMES = {
  "held": "still held",
  "waiting": "still waiting",
  "released": "released",
  "converted": "converted",
  "closed": "session closed",
  "elapsed": "minimum hold elapsed",
  "expired": "expired",
  "max-hold": "timed out at maxHold",
  "silent": "client went silent",
  "disconnected": "client disconnected",
  "broken": "broken",
  "kicked": "session terminated",
  "revoked": "revoked",
  "server-stopped": "server stopped",
  "unknown": "unknown after a server failure",
  "busy": "busy",
  "timed-out": "timed out",
  "deadlock": "deadlock",
  "cancelled": "cancelled",
  "superseded": "superseded by a newer request",
  "replaced": "replaced",
  "failed": "failed",
  "limit-set": "limit set",
  "limit-cleared": "limit cleared",
};
const HARMLESS = [
  "held",
  "waiting",
  "released",
  "converted",
  "closed",
  "elapsed",
  "busy",
  "cancelled",
  "superseded",
  "replaced",
];
/** A test keeps these equal to the protocol's `LOSS_OUTCOMES`. */
const LOSSES = ["expired", "max-hold", "silent", "disconnected", "broken", "kicked", "revoked"];

/**
 * Whether an entry records the change of a limit, instead of a hold or a wait.
 *
 * @param {Pick<HistoryEntry, "outcome">} entry
 */
export function isLimitChange({ outcome }) {
  return outcome === "limit-set" || outcome === "limit-cleared";
}

/**
 * Whether a holder lost its lock.
 *
 * @param {Pick<HistoryEntry, "granted" | "outcome">} entry
 */
export function isLoss({ granted, outcome }) {
  return granted !== undefined && LOSSES.includes(outcome);
}

/**
 * Whether a hold, a job or a wait ended badly, or was interrupted. A standby may leave in any way.
 *
 * @param {Pick<HistoryEntry, "granted" | "outcome" | "kind">} entry
 */
export function isFailure(entry) {
  if (entry.granted === undefined && isStandby(entry)) return false;
  return !HARMLESS.includes(entry.outcome) && !isLimitChange(entry);
}

/** @param {HistoryEntry} entry */
export function outcomeText({ outcome, by, why, kept, limit }) {
  const text = limit === undefined ? OUTCOMES[outcome] : limitText(limit);
  return [kept && "minimum hold,", text, by && `by ${by}`, why && `(${why})`].filter(Boolean)
    .join(" ");
}

/**
 * Returns `12 s, first behind worker at app3` or `12 s, paused by ana`, or "" for a request that was granted
 * at once.
 *
 * @param {HistoryEntry} entry
 */
export function waitText(entry) {
  const { name, waited, blocker } = entry;
  if (blocker && isStandby(entry)) return `${elapsed(waited)} as a standby`;
  if (!blocker) return waited > 0 ? elapsed(waited) : "";
  const { limit, limitedBy = "an operator", session } = blocker;
  // During a pause, a request waits whatever the holders do.
  const isBehindClient = session !== "" && limit !== 0;
  const where = blocker.name === name ? "" : ` on ${blocker.name}`;
  return [
    elapsed(waited),
    limit !== undefined && `${limitText(limit)} by ${limitedBy}`,
    isBehindClient && `first behind ${nameAndHostOf(blocker)}${where}`,
  ].filter(Boolean).join(", ");
}

/**
 * Summarizes an entry in one line.
 *
 * @param {HistoryEntry} entry
 */
export function entryText(entry) {
  const { reason, held, token, ended } = entry;
  if (isLimitChange(entry)) return `${outcomeText(entry)} at ${dateAndTime(entry.requested)}`;
  return [
    `${nameAndHostOf(entry)}${reason === undefined ? "" : ` (${reason})`}`,
    kindText(entry),
    waitText(entry) && `waited ${waitText(entry)}`,
    held !== undefined && `held ${elapsed(held)} with token ${token}`,
    `${outcomeText(entry)}${ended === undefined ? "" : ` at ${dateAndTime(ended)}`}`,
  ].filter(Boolean).join(", ");
}

/**
 * Says who held a lock and when. A time has its date unless that is the date of `referenceMs`.
 *
 * @param {HistoryEntry} entry
 * @param {number} referenceMs
 */
export function holdText(entry, referenceMs) {
  const { name, token, requested, granted = requested, ended } = entry;
  const [who, from] = [nameAndHostOf(entry), timeSeenFrom(granted, referenceMs)];
  if (ended === undefined) return `${who} has held ${name} with token ${token} since ${from}.`;
  return `${who} held ${name} with token ${token} from ${from} to ${timeSeenFrom(ended, referenceMs)}.`;
}

/**
 * Says when and why a server stopped granting locks.
 *
 * @param {ServerPeriod} period
 */
export function periodEndText({ server, to, state, cause }) {
  const time = dateAndTime(to);
  if (cause === "failover") return `The database failed over shortly after ${time}.`;
  if (cause === "outage") return `Server ${server} lost contact with its store shortly after ${time}.`;
  if (state === "crashed") return `Server ${server} crashed or was replaced shortly after ${time}.`;
  return `Server ${server} stopped serving at ${time}.`;
}

/**
 * Formats a duration that may be very short: `3 ms`, `1.5 s`, `3 min 20 s`.
 *
 * @param {number} ms
 */
export function elapsed(ms) {
  if (ms < 1_000) return `${ms}\u00a0ms`;
  return ms < 60_000 ? `${(ms / 1_000).toFixed(1)}\u00a0s` : duration(ms);
}

/**
 * Formats a time in the browser's zone, as in `2027-01-31 03:00:00`.
 *
 * @param {number} ms
 */
export function dateAndTime(ms) {
  // The Swedish locale formats dates as in ISO 8601.
  return `${new Date(ms).toLocaleDateString("sv")} ${clockTime(ms)}`;
}

/**
 * Formats a time, with its date unless that is the date of `referenceMs`.
 *
 * @param {number} ms
 * @param {number} referenceMs
 */
export function timeSeenFrom(ms, referenceMs) {
  const isSameDay = new Date(ms).toDateString() === new Date(referenceMs).toDateString();
  return isSameDay ? clockTime(ms) : dateAndTime(ms);
}
