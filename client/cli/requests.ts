/**
 * The commands that send one request to a daemon and print the answer: all but those that lock. Their words
 * are defined in `commands.ts`, and were checked by that table.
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

/** Lists the names that are held or waited for. */
export async function ls(words: Words): Promise<void> {
  const [prefix = ""] = words.operands;
  await withClient(words, async (client) => {
    const states = await gathered(client.list({ prefix }));
    if (states.length === 0) tell("nothing that you may see is held or waited for");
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

/** Shows who waits for whom, and why. */
export async function explain(words: Words): Promise<void> {
  const [name = ""] = words.operands;
  await withClient(words, async (client) => {
    const names = await client.explain(name);
    await printResult(words, names, ({ nowMs }) => explanationText(names, nowMs), client.now());
    // Only `who` tells of path locks above the name and below it.
    if (names[0]?.heldCount === 0) tellIfFree(await client.who(name));
  });
}

/** Says that a name is free, and when the work of `once` was last done. */
function tellIfFree({ name, heldCount, waitingCount, outside, paths, done }: NameReport): void {
  if (heldCount + waitingCount > 0 || outside !== null || paths) return;
  const time = (ms: number) => new Date(ms).toISOString();
  const due = done?.due === undefined ? "" : `due ${time(done.due)}, `;
  const work = done ? `; its work was ${due}done ${time(done.at)} by ${done.by}` : "";
  tell(`nobody holds or waits for ${name}${work}`);
}

/** Reads the value of a name, whoever holds it. */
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

/** Prints events until the connection has ended, or the reader of the output has. */
export async function watch(words: Words): Promise<void> {
  const [prefix = ""] = words.operands;
  const form = words.text("output");
  // A stream has no end, so it cannot be one document.
  if (form === "json") throw new UsageError("Cannot use --output json: a watch has no end, want jsonl");
  // Without a listener, Node opens a debugger for all users of the host.
  process.on("SIGUSR1", () => {});
  await withClientOf(readServers(words), { reconnect: true, visit: true }, async (client) => {
    const events = client.watch(prefix);
    await events.ready;
    if (form !== "jsonl") await printData(eventRow(["TIME", "EVENT", "NAME", "MODE", "CLIENT"]));
    tell(`watching ${prefix === "" ? "all names" : `${prefix}…`}`);
    for await (const event of events) {
      const time = new Date();
      if (!await printData(form === "jsonl" ? jsonLine(event, time) : tableLine(event, time))) break;
    }
  });
}

/** Formats an event as a line of JSON, with the time of its arrival. */
export function jsonLine(event: WatchedEvent, time: Date): string {
  return JSON.stringify({ time: time.toISOString(), ...event }) + "\n";
}

/** Formats an event as a row for people. */
export function tableLine(event: WatchedEvent, time: Date): string {
  const clock = time.toTimeString().slice(0, "HH:MM:SS".length);
  if (event.event === "resync") return eventRow([clock, "resync", "(events are missing here)"]);
  const { name, party: { mode, convertingTo, client, session, reason: why }, reason = why } = event;
  const by = clientText(client, session);
  const modes = convertingTo === undefined ? mode : `${mode}→${convertingTo}`;
  return eventRow([clock, event.event, name, modes, reason === undefined ? by : `${by}  ${reason}`]);
}

/** Formats one row; the widths are fixed, since the next rows are not known yet. */
function eventRow(cells: readonly string[]): string {
  return cells.map((cell, column) => cell.padEnd([8, 9, 24, 4][column] ?? 0)).join("  ").trimEnd() + "\n";
}

/** Prints the value of a name, or sets it. */
export async function value(words: Words): Promise<number> {
  const [name = "", text] = words.operands;
  if (text !== undefined) return await setValue(name, text, words);
  if (words.text("wait") !== undefined || words.has("no-wait")) {
    throw new UsageError("Cannot wait for a value: it is read at once, -n and -w are for setting one");
  }
  const read = await withClient(words, (client) => readValue(client, name), { locks: true });
  // An empty text removes the value.
  const found = read?.valid && read.text === "" ? undefined : read;
  await printResult(words, found ?? null, () => found === undefined ? "" : `${found.text}\n`);
  if (found === undefined) {
    tell(`${name} has no value`);
    return EXIT_CODES.nothing;
  }
  if (!found.valid) tell(`the value of ${name} is invalid: its writer died before it released the lock`);
  return found.valid ? EXIT_CODES.ok : EXIT_CODES.lost;
}

async function setValue(name: string, text: string, words: Words): Promise<number> {
  const wait = readWait(words);
  const { length } = new TextEncoder().encode(text);
  if (length > VALUE_BYTES_MAX) {
    throw new UsageError(
      `Cannot set the value of ${name} to ${length} bytes: ${VALUE_BYTES_MAX} are the most`,
    );
  }
  const { DISTRILOCK_NAME = "", DISTRILOCK_MODE = "" } = process.env;
  const isHeldAbove = DISTRILOCK_NAME.split(" ").includes(name) && !["NL", "CR"].includes(DISTRILOCK_MODE);
  if (wait === undefined && isHeldAbove) {
    throw new UsageError(
      `Cannot set the value of ${name}: the distrilock lock that this runs under holds it, so it would never become free`,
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
  // A job must not fail for a restart that its lock survives.
  return await withClientOf(servers, { reconnect: true, visit: true }, async (client) => {
    // Of what another daemon of a directory holds, one holder is shown at most.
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
          ? `Cannot tell whether ${name} is held with token ${token}: it has more holders than are shown`
          : `${name} is not held with token ${token}`,
      );
      return isUnknown ? EXIT_CODES.unreachable : EXIT_CODES.lost;
    }
    return EXIT_CODES.ok;
  });
}

/** How often `verify` looks for a lock among more holders than are shown, and its pause in milliseconds. */
const LOOKS_MAX = 10;
const LOOK_MS = 500;

interface KnownLock {
  readonly name: string;
  readonly token: number;
  readonly slot?: number | undefined;
  readonly session?: string | undefined;
}

/** Asks one of several daemons. One that cannot be asked is reported, and shows no lock. */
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

/** Whether a daemon shows a lock as held; undefined: it does not show all holders. */
async function isHeld(
  client: Client,
  { name, token, slot, session }: KnownLock,
): Promise<boolean | undefined> {
  const isIt = (party?: Party) =>
    party?.token === token && (session ?? party.session) === party.session &&
    (slot === undefined || slot === (party.slot ?? 0));
  for (let looks = 1;; looks++) {
    const { held, heldCount, outside, outsideHolder } = await client.who(name);
    // One of several at another daemon may have left since it was noted.
    const isSole = outsideHolder?.mode === outside && (outside === "EX" || outside === "PW");
    if (held.some(isIt) || (isSole && isIt(outsideHolder))) return true;
    // Only a list has the locks whose clients have not come back since a restart, and only a few of them.
    const { value: listed } = await client.list({ prefix: name }).next();
    const all = listed?.name === name ? listed : { held, heldCount };
    if (all.held.some(isIt)) return true;
    if (all.heldCount <= Math.max(all.held.length, held.length)) return false;
    if (looks === LOOKS_MAX) return undefined;
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
  }
}

/**
 * Returns the locks to check: that of the words, in any session, or those of the environment that `distrilock
 * lock` made.
 */
function readKnownLocks(
  words: Words,
): readonly KnownLock[] {
  const [name] = words.operands;
  const token = readToken(words);
  const slot = readSlot(words);
  if (name !== undefined && token !== undefined) return [{ name, token, slot }];
  if ((name ?? token ?? slot) !== undefined) {
    throw new UsageError("Cannot verify: want a NAME and its --token, or neither");
  }
  const { DISTRILOCK_NAME = "", DISTRILOCK_TOKEN = "", DISTRILOCK_SESSION: session } = process.env;
  const names = DISTRILOCK_NAME.split(" ");
  const tokens = DISTRILOCK_TOKEN.split(" ").map(Number);
  if (DISTRILOCK_NAME === "" || names.length !== tokens.length || !tokens.every(Number.isSafeInteger)) {
    throw new UsageError("Cannot verify: this does not run under distrilock lock, want NAME and --token");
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
    tell(`broke ${name} in ${mode}, held by ${clientText(client, session)} since ${at}`);
  }
  await printResult(words, broken);
}

/**
 * Runs `work` at one daemon after the other, as long as they refuse it with a code of `missing`: each has
 * its own sessions, and on a directory its own locks. Those that cannot be asked are reported.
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
 * Parses the name, the token and the reason of a break.
 *
 * @throws {UsageError} when one is missing or invalid.
 */
export function readBreak(words: Words): BreakOptions & { name: string } {
  const [name = ""] = words.operands;
  const token = readToken(words);
  if (token === undefined) {
    throw new UsageError(`Cannot break ${name}: want --token N, which distrilock who ${name} tells`);
  }
  return { name, token, slot: readSlot(words), reason: readWhy(words) };
}

function readSlot(words: Words): number | undefined {
  const text = words.text("slot");
  if (text === undefined) return undefined;
  if (/^\d+$/.test(text) && Number(text) < SLOTS_MAX) return Number(text);
  throw new UsageError(`Cannot use --slot ${text}: want a number from 0 to ${SLOTS_MAX - 1}`);
}

function readToken(words: Words): number | undefined {
  const text = words.text("token");
  if (text === undefined) return undefined;
  const number = /^\d+$/.test(text) ? Number(text) : 0;
  if (number >= 1 && Number.isSafeInteger(number)) return number;
  throw new UsageError(`Cannot use --token ${text}: want a fencing token`);
}

function readWhy(words: Words): string {
  const reason = words.text("reason");
  if (!reason) throw new UsageError("Cannot do that without a reason: want --reason TEXT");
  const fault = textFault(reason);
  if (fault !== undefined) throw new UsageError(`Cannot use --reason: ${fault}`);
  return reason;
}

/** Ends the session of another client. */
export async function kick(words: Words): Promise<number> {
  const [session = ""] = words.operands;
  const reason = readWhy(words);
  try {
    await atAnyDaemon(words, ["SESSION_GONE"], ({ administrator }) => administrator.kick(session, reason));
  } catch (error) {
    // Only a missing session gets this exit code, not a daemon that cannot be reached.
    if (!(error instanceof LockError) || error instanceof ConnectionError || error.code !== "SESSION_GONE") {
      throw error;
    }
    tell(error.message);
    return EXIT_CODES.lost;
  }
  tell(`kicked ${session}`);
  await printResult(words, { session });
  return EXIT_CODES.ok;
}

/** Drains the daemon: it leaves service. */
export async function drain(words: Words): Promise<void> {
  const closesIn = await withClient(words, ({ administrator }) => administrator.drain());
  tell(`the daemon leaves service, within ${durationText(Math.ceil(closesIn / 1_000) * 1_000)}`);
  await printResult(words, { closesIn });
}
