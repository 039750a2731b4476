/**
 * The query and administration commands. Their arguments have already been validated against the table in
 * `commands.ts`.
 *
 * @module
 */
import type { BreakOptions, Client } from "../client.ts";
import { ConnectionError, LockError } from "../errors.ts";
import type { ErrorCode } from "../protocol/codes.ts";
import { SLOTS_MAX, VALUE_BYTES_MAX } from "../protocol/limits.ts";
import type { NameReport, Party, SessionState, ValueBlock } from "../protocol/messages.ts";
import { clientText, textFault } from "../protocol/text.ts";
import type { WatchedEvent } from "../watch.ts";
import { EXIT_CODES, UsageError, type Words } from "./command.ts";
import { readWait } from "./lock_options.ts";
import {
  age,
  durationText,
  explanationText,
  layOut,
  partyTable,
  printData,
  printResult,
  process,
  table,
  type TableLook,
  tell,
} from "./output.ts";
import { ASKING, readServers, type Servers, withClient, withClientOf } from "./session.ts";

/** Lists locks that have holders or waiters. */
export async function ls(words: Words): Promise<void> {
  const [prefix = ""] = words.operands;
  await withClient(words, async (client) => {
    const states = await gathered(client.list({ prefix }));
    if (states.length === 0) tell("No active locks are visible to you.");
    await printResult(words, states, (look) => partyTable(states, look), client.now());
  });
}

/** Shows the holders and waiters of one name. */
export async function who(words: Words): Promise<void> {
  const [name = ""] = words.operands;
  await withClient(words, async (client) => {
    const report = await client.who(name);
    tellIfFree(report);
    await printResult(words, report, (look) => partyTable([report], look), client.now());
  });
}

/** Shows what is blocking a lock. */
export async function explain(words: Words): Promise<void> {
  const [name = ""] = words.operands;
  await withClient(words, async (client) => {
    const names = await client.explain(name);
    await printResult(words, names, ({ nowMs }) => explanationText(names, nowMs), client.now());
    // Only `who` reports path locks on the name's ancestors and descendants.
    if (names[0]?.heldCount === 0) tellIfFree(await client.who(name));
  });
}

/** If the lock is free, reports that along with the last completed `once` run. */
function tellIfFree({ name, heldCount, waitingCount, outside, paths, done }: NameReport): void {
  if (heldCount + waitingCount > 0 || outside !== null || paths) return;
  const time = (ms: number) => new Date(ms).toISOString();
  const due = done?.due === undefined ? "" : `due ${time(done.due)}, `;
  const work = done ? ` Its last run was ${due}completed ${time(done.at)} by ${done.by}.` : "";
  tell(`Lock "${name}" has no holders or waiters.${work}`);
}

/** Reads a lock's value in NL mode, which does not conflict with any holder. */
function readValue(client: Client, name: string): Promise<ValueBlock | undefined> {
  return client.request(name, { mode: "NL", wait: 0, reason: "value" }, ({ value }) => value);
}

/** Lists the sessions, connected or detached. */
export async function sessions(words: Words): Promise<void> {
  await withClient(words, async (client) => {
    const found = await gathered(client.administrator.sessions());
    await printResult(words, found, (look) => sessionTable(found, look), client.now());
  });
}

function sessionTable(found: readonly SessionState[], look: TableLook): string {
  const { nowMs, isWide } = look;
  const rows = found.map(({ session, state, since, expires, locks, waits, client, transport }) => ({
    SESSION: session,
    STATE: state,
    FOR: age(nowMs - since),
    ENDS: expires === undefined ? "" : `in ${age(expires - nowMs)}`,
    LOCKS: String(locks),
    WAITS: String(waits),
    CLIENT: clientText(client),
    TRANSPORT: isWide ? transport : "",
  }));
  const headings = ["SESSION", "STATE", "FOR", "ENDS", "LOCKS", "WAITS", "CLIENT", "TRANSPORT"] as const;
  return table(headings, rows, look);
}

async function gathered<T>(items: AsyncIterable<T>): Promise<T[]> {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

/** Shows the status of the daemon. */
export async function status(words: Words): Promise<void> {
  const found = await withClient(words, ({ administrator }) => administrator.status());
  await printResult(words, found, ({ isWide, width }) => {
    const { counts, limits, uptime, draining, ...plain } = found;
    const rows = Object.entries({
      ...plain,
      uptime: age(uptime),
      ...(draining ? { draining } : {}),
      ...counts,
      ...Object.fromEntries(
        isWide ? Object.entries(limits).map(([name, value]) => [`limits.${name}`, value]) : [],
      ),
    });
    return layOut([rows.map(([name]) => name), rows.map(([, value]) => String(value))], width);
  });
}

/** Prints lock events until the client closes or stdout is closed. */
export async function watch(words: Words): Promise<void> {
  const [prefix = ""] = words.operands;
  const form = words.text("output");
  if (form === "json") throw new UsageError("Cannot stream events with --output json. Use --output jsonl.");
  // Without a SIGUSR1 listener, Node would open a debugger port that any local user can connect to.
  process.on("SIGUSR1", () => {});
  await withClientOf(readServers(words), { reconnect: true, visit: true }, async (client) => {
    const events = client.watch(prefix);
    await events.ready;
    if (form !== "jsonl") await printData(eventRow(["TIME", "EVENT", "NAME", "MODE", "CLIENT"]));
    tell(`Watching ${prefix === "" ? "all locks" : `locks that start with "${prefix}"`}.`);
    for await (const event of events) {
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
  if (event.event === "resync") return eventRow([clock, "resync", "(events are missing here)"]);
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
export async function value(words: Words): Promise<number> {
  const [name = "", text] = words.operands;
  if (text !== undefined) return await setValue(name, text, words);
  if (words.text("wait") !== undefined || words.has("no-wait")) {
    throw new UsageError(
      "Options --wait and --no-wait apply only when setting a value. Reading never waits.",
    );
  }
  const read = await withClient(words, (client) => readValue(client, name), { locks: true });
  // A deleted value is represented as an empty string.
  const found = read?.valid && read.text === "" ? undefined : read;
  await printResult(words, found ?? null, () => found === undefined ? "" : `${found.text}\n`);
  if (found === undefined) {
    tell(`Lock "${name}" has no value.`);
    return EXIT_CODES.nothing;
  }
  if (!found.valid) tell(`The value of "${name}" is invalid: its writer died before it released the lock.`);
  return found.valid ? EXIT_CODES.ok : EXIT_CODES.lost;
}

async function setValue(name: string, text: string, words: Words): Promise<number> {
  const wait = readWait(words);
  const { length } = new TextEncoder().encode(text);
  if (length > VALUE_BYTES_MAX) {
    throw new UsageError(
      `Cannot set the value of "${name}" to ${length} bytes: the maximum is ${VALUE_BYTES_MAX}.`,
    );
  }
  const { DISTRILOCK_NAME = "", DISTRILOCK_MODE = "" } = process.env;
  const isHeldAbove = DISTRILOCK_NAME.split(" ").includes(name) && !["NL", "CR"].includes(DISTRILOCK_MODE);
  if (wait === undefined && isHeldAbove) {
    throw new UsageError(
      `Cannot set the value of "${name}": the enclosing "distrilock lock" holds the lock, so waiting would deadlock.`,
    );
  }
  await withClient(words, async (client) => {
    await client.request(name, { mode: "PW", wait, reason: "value" }, (lock) => lock.setValue(text));
  }, { locks: true });
  return EXIT_CODES.ok;
}

/** Checks whether a lock is still held. */
export async function verify(words: Words): Promise<number> {
  const locks = readKnownLocks(words);
  const servers = readServers(words);
  // Reconnect, so that a daemon restart that preserves the lock does not fail the job.
  return await withClientOf(servers, { reconnect: true, visit: true }, async (client) => {
    // A daemon sees at most one holder from other daemons that share its directory, so query those directly.
    const others = client.guarantee !== "quorum" && servers.addresses.length > 1 ? servers.addresses : [];
    for (const lock of locks) {
      const here = await isHeld(client, lock);
      const answers = here
        ? [here]
        : [here, ...await Promise.all(others.map((other) => isHeldAt(servers, other, lock)))];
      if (answers.includes(true)) continue;
      const { name, token } = lock;
      const isUnknown = answers.includes(undefined);
      tell(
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
const LOOKS_MAX = 10;
const LOOK_MS = 500;

interface KnownLock {
  readonly name: string;
  readonly token: number;
  readonly slot?: number | undefined;
  readonly session?: string | undefined;
}

/** Checks the lock on one daemon. If the query fails, prints the error and returns false. */
async function isHeldAt(servers: Servers, address: URL, lock: KnownLock): Promise<boolean | undefined> {
  const server = { ...servers, addresses: [address], connectTimeoutMs: undefined };
  try {
    return await withClientOf(server, ASKING, (client) => isHeld(client, lock));
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    tell(error.message);
    return false;
  }
}

/** Whether the daemon reports the lock as held. Undefined if a truncated holder list leaves that open. */
async function isHeld(
  client: Client,
  { name, token, slot, session }: KnownLock,
): Promise<boolean | undefined> {
  const isIt = (party?: Party) =>
    party?.token === token && (session ?? party.session) === party.session &&
    (slot === undefined || slot === (party.slot ?? 0));
  for (let looks = 1;; looks++) {
    const { held, heldCount, outside, outsideHolder } = await client.who(name);
    // Trust another daemon's holder note only in single-holder modes. In shared modes it can be stale.
    const isSole = outsideHolder?.mode === outside && (outside === "EX" || outside === "PW");
    if (held.some(isIt) || (isSole && isIt(outsideHolder))) return true;
    // Locks not yet resumed after a restart appear only in `list`, which may truncate them.
    const { value: listed } = await client.list({ prefix: name }).next();
    const all = listed?.name === name ? listed : { held, heldCount };
    if (all.held.some(isIt)) return true;
    if (all.heldCount <= Math.max(all.held.length, held.length)) return false;
    if (looks === LOOKS_MAX) return undefined;
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
  }
}

/** Returns the lock named in the arguments, or else the locks of the enclosing `distrilock lock`. */
function readKnownLocks(
  words: Words,
): readonly KnownLock[] {
  const [name] = words.operands;
  const token = readToken(words);
  const slot = readSlot(words);
  if (name !== undefined && token !== undefined) return [{ name, token, slot }];
  if ((name ?? token ?? slot) !== undefined) {
    throw new UsageError("Pass both NAME and --token, or neither.");
  }
  const { DISTRILOCK_NAME = "", DISTRILOCK_TOKEN = "", DISTRILOCK_SESSION: session } = process.env;
  const names = DISTRILOCK_NAME.split(" ");
  const tokens = DISTRILOCK_TOKEN.split(" ").map(Number);
  if (DISTRILOCK_NAME === "" || names.length !== tokens.length || !tokens.every(Number.isSafeInteger)) {
    throw new UsageError('NAME and --token are required when not running under "distrilock lock".');
  }
  return names.map((name, index) => ({ name, token: tokens[index]!, session }));
}

/** Breaks the locks of another client. */
export async function breakLock(words: Words): Promise<void> {
  const { name, ...options } = readBreak(words);
  const broken = await atAnyDaemon(
    words,
    ["NOT_HELD", "STALE_TOKEN"],
    (client) => client.break(name, options),
  );
  for (const { mode, client, session, since } of broken) {
    const at = new Date(since).toISOString();
    tell(`Broke lock "${name}" (${mode}), held by ${clientText(client, session)} since ${at}.`);
  }
  await printResult(words, broken);
}

/**
 * Tries `work` on each daemon in turn, moving on after a connection error or an error code in `missing`. Each
 * daemon manages only its own sessions and, with the directory store, its own locks. If all fail, prints the
 * connection errors and throws the most informative error.
 */
async function atAnyDaemon<T>(
  words: Words,
  missing: readonly ErrorCode[],
  work: (client: Client) => Promise<T>,
): Promise<T> {
  const servers = readServers(words);
  const refusals: LockError[] = [];
  for (const address of servers.addresses) {
    try {
      return await withClientOf({ ...servers, addresses: [address] }, ASKING, work);
    } catch (error) {
      if (
        !(error instanceof ConnectionError || (error instanceof LockError && missing.includes(error.code)))
      ) {
        throw error;
      }
      refusals.push(error);
    }
  }
  const last = refusals.find((error) => !(error instanceof ConnectionError)) ?? refusals.at(-1);
  for (const error of refusals) if (error instanceof ConnectionError && error !== last) tell(error.message);
  throw last;
}

/**
 * Parses the arguments of `distrilock break`.
 *
 * @throws {UsageError} if an option is missing or invalid.
 */
export function readBreak(words: Words): BreakOptions & { name: string } {
  const [name = ""] = words.operands;
  const token = readToken(words);
  if (token === undefined) {
    throw new UsageError(`Missing --token N. Run "distrilock who ${name}" to find the token.`);
  }
  return { name, token, slot: readSlot(words), reason: readWhy(words) };
}

function readSlot(words: Words): number | undefined {
  const text = words.text("slot");
  if (text === undefined) return undefined;
  if (/^\d+$/.test(text) && Number(text) < SLOTS_MAX) return Number(text);
  throw new UsageError(`Invalid --slot ${text}: expected an integer from 0 to ${SLOTS_MAX - 1}.`);
}

function readToken(words: Words): number | undefined {
  const text = words.text("token");
  if (text === undefined) return undefined;
  const number = /^\d+$/.test(text) ? Number(text) : 0;
  if (number >= 1 && Number.isSafeInteger(number)) return number;
  throw new UsageError(`Invalid --token ${text}: expected a positive integer.`);
}

function readWhy(words: Words): string {
  const reason = words.text("reason");
  if (!reason) throw new UsageError("Missing --reason TEXT, which is required for the audit log.");
  const fault = textFault(reason);
  if (fault !== undefined) throw new UsageError(`Invalid --reason: ${fault}.`);
  return reason;
}

/** Terminates another client's session. */
export async function kick(words: Words): Promise<number> {
  const [session = ""] = words.operands;
  const reason = readWhy(words);
  try {
    await atAnyDaemon(words, ["SESSION_GONE"], ({ administrator }) => administrator.kick(session, reason));
  } catch (error) {
    // Exit with 76 only for an unknown session, not for an unreachable daemon.
    if (!(error instanceof LockError) || error instanceof ConnectionError || error.code !== "SESSION_GONE") {
      throw error;
    }
    tell(error.message);
    return EXIT_CODES.lost;
  }
  tell(`Terminated session ${session}.`);
  await printResult(words, { session });
  return EXIT_CODES.ok;
}

/** Starts a graceful shutdown of the daemon. */
export async function drain(words: Words): Promise<void> {
  const closesIn = await withClient(words, ({ administrator }) => administrator.drain());
  tell(`The server is draining and will exit within ${durationText(Math.ceil(closesIn / 1_000) * 1_000)}.`);
  await printResult(words, { closesIn });
}
