/**
 * The query and administration commands. Their arguments have already been validated against the table in
 * `commands.ts`.
 *
 * @module
 */
import type { Client } from "../typescript/client.ts";
import { ConnectionError, LockError } from "../typescript/errors.ts";
import { SLOTS_MAX, VALUE_BYTES_MAX } from "../protocol/limits.ts";
import type { NameReport, Party, SessionState, ValueBlock } from "../protocol/messages.ts";
import { NamePattern } from "../protocol/pattern.js";
import { clientText, textFault } from "../protocol/text.ts";
import type { WatchedEvent } from "../typescript/watch.ts";
import { EXIT_CODES, type ParsedArgs, UsageError } from "./command.ts";
import { lastHolder, lastHolderText } from "./history.ts";
import { readWait } from "./lock_options.ts";
import { checkNesting } from "./nesting.ts";
import { durationText } from "../protocol/duration.ts";
import {
  age,
  collect,
  cycleText,
  explanationText,
  partyTable,
  printData,
  printMessage,
  printResult,
  process,
  table,
  type TableOptions,
} from "./output.ts";
import { patternHint } from "./pattern_hint.ts";
import { readServers, withClient, withClientOf } from "./session.ts";

/** Lists locks that have holders or waiters. */
export async function ls(args: ParsedArgs): Promise<void> {
  const [name] = args.operands;
  await withClient(args, async (client) => {
    const states = await collect(client.list({ name }), "locks");
    if (states.length === 0) {
      const problem = name === undefined ? "are visible to you" : `match "${name}"`;
      printMessage(`No active locks ${problem}.${patternHint(name)}`);
    }
    await printResult(args, states, (tableOptions) => partyTable(states, tableOptions), client.now());
  });
}

/** Shows the holders and waiters of one name. */
export async function who(args: ParsedArgs): Promise<void> {
  const [name = ""] = args.operands;
  await withClient(args, async (client) => {
    const report = await client.who(name);
    reportIfFree(report);
    await printResult(args, report, (tableOptions) => partyTable([report], tableOptions), client.now());
  });
}

/** Shows what is blocking a lock. */
export async function explain(args: ParsedArgs): Promise<void> {
  const [name = ""] = args.operands;
  await withClient(args, async (client) => {
    const names = await client.explain(name);
    const [own] = names;
    const isFree = own?.heldCount === 0 && own.external === null && names.length === 1;
    const last = isFree ? await lastHolder(client, name) : undefined;
    const text = ({ nowMs }: TableOptions) =>
      explanationText(names, nowMs) + cycleText(names) + (last ? lastHolderText(last, nowMs) : "");
    await printResult(args, last ? [{ ...own, lastHolder: last }] : names, text, client.now());
    // Only `who` reports path locks on the name's ancestors and descendants.
    if (own?.heldCount === 0) reportIfFree(await client.who(name));
  });
}

/** If the lock is free, reports that. */
function reportIfFree({ name, heldCount, waitingCount, external, paths }: NameReport): void {
  if (heldCount + waitingCount > 0 || external !== null || paths) return;
  printMessage(`Lock "${name}" has no holders or waiters.`);
}

/** Reads a lock's value in NL mode, which does not conflict with any holder. */
function readValue(client: Client, name: string): Promise<ValueBlock | undefined> {
  return client.request(name, { mode: "NL", wait: 0, reason: "value" }, ({ value }) => value);
}

/** Lists the sessions, connected or detached. */
export async function sessions(args: ParsedArgs): Promise<void> {
  await withClient(args, async (client) => {
    const found = await collect(client.administrator.sessions(), "sessions");
    await printResult(args, found, (tableOptions) => sessionTable(found, tableOptions), client.now());
  });
}

function sessionTable(found: readonly SessionState[], tableOptions: TableOptions): string {
  const { nowMs, isWide } = tableOptions;
  const rows = found.map((
    { session, state, since, expires, locks, waits, client, transport, subject, keyId },
  ) => ({
    SESSION: session,
    // A lease has no connection.
    STATE: transport === "lease" ? transport : state,
    FOR: age(nowMs - since),
    ENDS: expires === undefined ? "" : `in ${age(expires - nowMs)}`,
    LOCKS: String(locks),
    WAITS: String(waits),
    KEY: keyId === undefined ? "" : `${subject} ${keyId}`,
    CLIENT: clientText(client),
    TRANSPORT: isWide ? transport : "",
  }));
  const headings = [
    "SESSION",
    "STATE",
    "FOR",
    "ENDS",
    "LOCKS",
    "WAITS",
    "KEY",
    "CLIENT",
    "TRANSPORT",
  ] as const;
  return table(headings, rows, tableOptions);
}

/** Prints lock events until the client closes or stdout is closed. */
export async function watch(args: ParsedArgs): Promise<void> {
  const [text = "*"] = args.operands;
  const pattern = new NamePattern(text);
  const form = args.text("output");
  if (form === "json") throw new UsageError("Cannot stream events with --output json. Use --output jsonl.");
  await withClientOf(readServers(args), { reconnect: true, queryOnly: true }, async (client) => {
    const events = client.watch(pattern.prefix);
    await events.ready;
    if (form !== "jsonl") await printData(eventRow(["TIME", "EVENT", "NAME", "MODE", "CLIENT"]));
    printMessage(
      `Watching ${text === "*" ? "all locks" : `locks that match "${text}"`}.${patternHint(text)}`,
    );
    for await (const event of events) {
      if (event.event !== "resync" && !pattern.matches(event.name)) continue;
      const time = new Date();
      if (!await printData(form === "jsonl" ? jsonLine(event, time) : tableLine(event, time))) break;
    }
  });
}

/** Formats an event as a JSON line, stamped with its arrival time. */
export function jsonLine(event: WatchedEvent, time: Date): string {
  return JSON.stringify({ time: time.toISOString(), ...event }) + "\n";
}

/** Formats an event as a table row. */
export function tableLine(event: WatchedEvent, time: Date): string {
  const clock = time.toTimeString().slice(0, "HH:MM:SS".length);
  if (event.event === "resync") {
    return eventRow([clock, "resync", "(a limit has changed, or events are missing)"]);
  }
  const { name, party: { mode, convertingTo, client, session, reason: why }, reason = why } = event;
  const by = clientText(client, session);
  const modes = convertingTo === undefined ? mode : `${mode}→${convertingTo}`;
  return eventRow([clock, event.event, name, modes, reason === undefined ? by : `${by}  ${reason}`]);
}

/** Uses fixed column widths because rows are printed as they arrive. */
function eventRow(cells: readonly string[]): string {
  return cells.map((cell, column) => cell.padEnd([8, 9, 24, 4][column] ?? 0)).join("  ").trimEnd() + "\n";
}

/** Gets or sets a lock's value. */
export async function value(args: ParsedArgs): Promise<number> {
  const [name = "", text] = args.operands;
  if (text !== undefined) return await setValue(name, text, args);
  if (args.text("wait") !== undefined || args.has("no-wait")) {
    throw new UsageError(
      "Options --wait and --no-wait apply only when setting a value. Reading never waits.",
    );
  }
  const read = await withClient(args, (client) => readValue(client, name), { locks: true });
  // A deleted value is represented as an empty string.
  const found = read?.valid && read.text === "" ? undefined : read;
  await printResult(args, found ?? null, () => found === undefined ? "" : `${found.text}\n`);
  if (found === undefined) {
    printMessage(`Lock "${name}" has no value.`);
    return EXIT_CODES.nothing;
  }
  if (!found.valid) {
    printMessage(
      `The value of "${name}" is invalid: its writer died holding the lock, or the store has lost data.`,
    );
  }
  return found.valid ? EXIT_CODES.ok : EXIT_CODES.lost;
}

async function setValue(name: string, text: string, args: ParsedArgs): Promise<number> {
  const wait = readWait(args);
  const { length } = new TextEncoder().encode(text);
  if (length > VALUE_BYTES_MAX) {
    throw new UsageError(
      `Cannot set the value of "${name}" to ${length} bytes: the maximum is ${VALUE_BYTES_MAX}.`,
    );
  }
  await withClient(args, async (client) => {
    await checkNesting(client, { names: [name], mode: "PW", wait });
    await client.request(name, { mode: "PW", wait, reason: "value" }, (lock) => lock.setValue(text));
  }, { locks: true });
  return EXIT_CODES.ok;
}

/** Checks whether a lock is still held. */
export async function verify(args: ParsedArgs): Promise<number> {
  const locks = readKnownLocks(args);
  const servers = readServers(args);
  // Reconnect, so that a daemon restart that preserves the lock does not fail the job.
  return await withClientOf(servers, { reconnect: true, queryOnly: true }, async (client) => {
    for (const lock of locks) {
      const result = await isHeld(client, lock);
      if (result) continue;
      const { name, token } = lock;
      const isUnknown = result === undefined;
      printMessage(
        isUnknown
          ? `Cannot determine whether "${name}" is held with token ${token}: the server truncated the list of holders.`
          : `Lock "${name}" is not held with token ${token}.`,
      );
      return isUnknown ? EXIT_CODES.unreachable : EXIT_CODES.lost;
    }
    return EXIT_CODES.ok;
  });
}

/** How many times `verify` polls when the list of holders is truncated. */
const POLLS_MAX = 10;
const POLL_MS = 500;

interface KnownLock {
  readonly name: string;
  readonly token: number;
  readonly slot?: number | undefined;
  readonly session?: string | undefined;
}

/** Whether the daemon reports the lock as held. Undefined if a truncated holder list leaves that open. */
async function isHeld(
  client: Client,
  { name, token, slot, session }: KnownLock,
): Promise<boolean | undefined> {
  const matches = (party?: Party) =>
    party?.token === token && (session ?? party.session) === party.session &&
    (slot === undefined || slot === (party.slot ?? 0));
  for (let polls = 1;; polls++) {
    const { held, heldCount } = await client.who(name);
    if (held.some(matches)) return true;
    if (heldCount <= held.length) return false;
    if (polls === POLLS_MAX) return undefined;
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

/** Returns the lock named in the arguments, or else the locks of the enclosing `distrilock lock`. */
function readKnownLocks(
  args: ParsedArgs,
): readonly KnownLock[] {
  const [name] = args.operands;
  const token = args.integer("token");
  const slot = readSlot(args);
  if (name !== undefined && token !== undefined) return [{ name, token, slot }];
  if ((name ?? token ?? slot) !== undefined) {
    throw new UsageError("Pass both NAME and --token, or neither.");
  }
  const { DISTRILOCK_NAME = "", DISTRILOCK_TOKEN = "", DISTRILOCK_SESSION: session } = process.env;
  const names = DISTRILOCK_NAME.split("\t");
  const tokens = DISTRILOCK_TOKEN.split(" ").map(Number);
  if (DISTRILOCK_NAME === "" || names.length !== tokens.length || !tokens.every(Number.isSafeInteger)) {
    throw new UsageError('NAME and --token are required when not running under "distrilock lock".');
  }
  return names.map((name, index) => ({ name, token: tokens[index]!, session }));
}

/** Parses `--slot`. */
export function readSlot(args: ParsedArgs): number | undefined {
  const text = args.text("slot");
  if (text === undefined) return undefined;
  if (/^\d+$/.test(text) && Number(text) < SLOTS_MAX) return Number(text);
  throw new UsageError(`Invalid --slot ${text}: expected an integer from 0 to ${SLOTS_MAX - 1}.`);
}

/** Parses `--reason`, which is required. */
export function readReason(args: ParsedArgs): string {
  const reason = args.text("reason");
  if (!reason) throw new UsageError("Missing --reason TEXT, which is required for the audit log.");
  const fault = textFault(reason);
  if (fault !== undefined) throw new UsageError(`Invalid --reason: ${fault}.`);
  return reason;
}

/** Terminates another client's session. */
export async function kick(args: ParsedArgs): Promise<number> {
  const [session = ""] = args.operands;
  const reason = readReason(args);
  try {
    await withClient(args, ({ administrator }) => administrator.kick(session, reason));
  } catch (error) {
    // Exit with 76 only for an unknown session, not for an unreachable daemon.
    if (!(error instanceof LockError) || error instanceof ConnectionError || error.code !== "SESSION_GONE") {
      throw error;
    }
    printMessage(error.message);
    return EXIT_CODES.lost;
  }
  printMessage(`Terminated session ${session}.`);
  await printResult(args, { session });
  return EXIT_CODES.ok;
}

/** Starts a graceful shutdown of the daemon. */
export async function drain(args: ParsedArgs): Promise<void> {
  // The client would connect to the first server that responds, so a repeated command would stop another.
  if (readServers(args).addresses.length > 1) {
    throw new UsageError("Cannot drain: several servers are configured. Choose one with --server.");
  }
  const closesIn = await withClient(args, ({ administrator }) => administrator.drain());
  printMessage(
    `The server is draining and will exit within ${durationText(Math.ceil(closesIn / 1_000) * 1_000)}.`,
  );
  await printResult(args, { closesIn });
}
