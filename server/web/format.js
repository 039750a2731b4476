/**
 * Formats durations, clients and modes for display. Pure.
 *
 * @module
 */
/** @import { HistoryEntry, Party } from "../../client/protocol/messages.ts" */
import { NamePattern } from "./pattern.js";

/** A non-breaking space, used between a number and its unit. */
const NBSP = "\u00a0";
/** @type {readonly (readonly [number, string])[]} */
const UNITS = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1_000, "s"]];

/** Tooltips for the lock modes. */
export const MODE_MEANINGS = Object.freeze({
  NL: "null: conflicts with no mode",
  CR: "concurrent read: conflicts with EX",
  CW: "concurrent write: conflicts with PR, PW and EX",
  PR: "protected read (shared): conflicts with CW, PW and EX",
  PW: "protected write (update): conflicts with all modes except NL and CR",
  EX: "exclusive: conflicts with all modes except NL",
});

/**
 * Adds a final period to a message that lacks one, as browser errors often do.
 *
 * @param {string} message
 */
export function sentence(message) {
  return message.endsWith(".") ? message : `${message}.`;
}

/**
 * Formats a duration in one or two units: `12 s`, `3 min 20 s`, `2 d 4 h`.
 *
 * @param {number} ms
 */
export function duration(ms) {
  const parts = [];
  let restMs = ms;
  for (const [unitMs, unit] of UNITS.filter(([unitMs]) => unitMs <= ms).slice(0, 2)) {
    const count = Math.floor(restMs / unitMs);
    if (count > 0) parts.push(`${count}${NBSP}${unit}`);
    restMs %= unitMs;
  }
  return parts.join(" ") || `0${NBSP}s`;
}

/**
 * Formats a duration in one unit, for lists: `12 s`, `95 min`, `30 h`, `4 d`.
 *
 * @param {number} ms
 */
export function shortDuration(ms) {
  // Switch to hours or days only from two upwards, because "1 h" would be too imprecise.
  const [unitMs, unit] = UNITS.find(([lengthMs, unit]) => ms >= (unit === "min" ? 1 : 2) * lengthMs) ??
    [1_000, "s"];
  return `${Math.floor(Math.max(0, ms) / unitMs)}${NBSP}${unit}`;
}

/**
 * Formats a count with thousands separators: `5,000`.
 *
 * @param {number} count
 */
export function formatCount(count) {
  return count.toLocaleString("en");
}

/**
 * Formats a count with its noun: `1 lock`, `5,000 locks`.
 *
 * @param {number} count
 * @param {string} noun
 */
export function plural(count, noun) {
  return `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/**
 * Returns a client's display name, falling back to its pid or session id.
 *
 * @param {Pick<HistoryEntry, "session" | "client">} party
 */
export function nameOf({ session, client }) {
  return client?.name ?? (client?.pid === undefined ? `session ${session}` : `process ${client.pid}`);
}

/**
 * Returns a client's name and host, such as `root at app3`. The name alone is often ambiguous.
 *
 * @param {Pick<HistoryEntry, "session" | "client">} party
 */
export function nameAndHostOf(party) {
  const host = party.client?.host;
  return host === undefined ? nameOf(party) : `${nameOf(party)} at ${host}`;
}

/**
 * Returns where a client runs: `app3, pid 4711`; empty if unknown.
 *
 * @param {Pick<HistoryEntry, "client">} party
 */
export function locationOf({ client }) {
  const pid = client?.pid === undefined ? undefined : `pid ${client.pid}`;
  return [client?.host, pid].filter(Boolean).join(", ");
}

/**
 * Returns a string that is equal for all sessions of one process, as far as the client has identified itself.
 *
 * @param {Pick<HistoryEntry, "session" | "client">} party
 */
export function processOf(party) {
  return party.client?.pid === undefined ? party.session : `${nameOf(party)} ${locationOf(party)}`;
}

/**
 * Whether a waiter is a standby for a leader, or waits for another host's run of a job. Such a wait is
 * healthy however long it takes.
 *
 * @param {Pick<HistoryEntry, "kind">} waiter
 */
export function isStandby({ kind }) {
  return kind === "leader" || kind === "job";
}

/**
 * Describes a lock that is not an ordinary one: `leader`, or `lease, created by api at web1`.
 *
 * @param {Pick<HistoryEntry, "kind" | "session" | "creator"> & Pick<Party, "usedAt">} party
 */
export function kindText({ kind, session, creator, usedAt }) {
  return [
    kind,
    usedAt !== undefined && `last used at ${clockTime(usedAt)}`,
    creator && `created by ${nameAndHostOf({ session, client: creator })}`,
  ].filter(Boolean).join(", ");
}

/**
 * Returns when a lock or wait expires, with an explanatory suffix, or undefined if it has no expiry.
 *
 * @param {Pick<Party, "expires" | "atMaxHold" | "detachedUntil">} party
 */
export function expiryOf({ expires = Infinity, atMaxHold, detachedUntil }) {
  if (detachedUntil !== undefined) {
    return { at: Math.min(expires, detachedUntil), why: ", because the client is disconnected" };
  }
  if (expires === Infinity) return undefined;
  return { at: expires, why: atMaxHold ? ", at its maximum hold" : ", unless renewed" };
}

/**
 * Describes an operator's limit: `limited to 3`, or `paused`.
 *
 * @param {number} limit
 */
export function limitText(limit) {
  return limit === 0 ? "paused" : `limited to ${formatCount(limit)}`;
}

/**
 * Formats a lock's mode, including the target of a pending conversion.
 *
 * @param {Pick<Party, "mode" | "convertingTo">} party
 */
export function modeOf({ mode, convertingTo }) {
  return convertingTo === undefined ? mode : `${mode} → ${convertingTo}`;
}

/**
 * Formats the labels of a party: `team=billing, run=7`.
 *
 * @param {Pick<Party, "labels">} party
 */
export function labelsOf({ labels = {} }) {
  return Object.entries(labels).map(([label, value]) => `${label}=${value}`).join(", ");
}

/** How many characters remain at each end of a shortened name. */
const NAME_END_LENGTH = 50;

/**
 * Leaves out the middle of a very long name, because names usually differ at their ends.
 *
 * @param {string} name
 */
export function shortName(name) {
  const characters = [...name];
  if (characters.length <= 2 * NAME_END_LENGTH) return name;
  return [...characters.slice(0, NAME_END_LENGTH), "…", ...characters.slice(-NAME_END_LENGTH)].join("");
}

/**
 * Returns a test for the text in the search box, which ignores case. A pattern must match the whole name, or
 * a whole detail of a holder or waiter. Of plain text, each word must occur in one of them. Unlike in the
 * CLI, a trailing slash alone does not make a pattern, because people type `eu/` to find `invoice/eu/42`.
 *
 * @param {string} search
 * @returns {(name: string, parties: readonly Party[]) => boolean}
 */
export function searchMatcher(search) {
  const lowerSearch = search.toLowerCase();
  if (/\*|\\[\\/]/.test(search)) {
    const pattern = new NamePattern(lowerSearch);
    return (name, parties) => searchedTexts(name, parties).some((text) => pattern.matches(text));
  }
  const words = lowerSearch.split(/\s+/).filter(Boolean);
  if (words.length === 0) return () => true;
  return (name, parties) => {
    const text = searchedTexts(name, parties).join("\n");
    return words.every((word) => text.includes(word));
  };
}

/**
 * @param {string} name
 * @param {readonly Party[]} parties
 */
function searchedTexts(name, parties) {
  const details = parties.flatMap((party) => [
    nameOf(party),
    locationOf(party),
    party.reason,
    party.owner,
    labelsOf(party),
  ]);
  return [name, ...details].map((text = "") => text.toLowerCase());
}

/**
 * Formats a daemon timestamp in the browser's time zone.
 *
 * @param {number} ms Unix time in milliseconds.
 */
export function clockTime(ms) {
  return new Date(ms).toLocaleTimeString("en-GB");
}
