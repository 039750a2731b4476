/**
 * `distrilock break`: force-releases one lock by its token, or previews and releases all that match a
 * pattern.
 *
 * @module
 */
import { isatty } from "node:tty";
import type { BreakOptions, Client, NamedParty } from "../typescript/client.ts";
import { LockError } from "../typescript/errors.ts";
import type { Party } from "../protocol/messages.ts";
import { NamePattern } from "../protocol/pattern.js";
import { clientText } from "../protocol/text.ts";
import { EXIT_CODES, type ParsedArgs, UsageError } from "./command.ts";
import { age, keyOf, printMessage, printResult, process, table, type TableOptions } from "./output.ts";
import { readReason, readSlot } from "./requests.ts";
import { withClient } from "./session.ts";

/** How many breaks are sent at once, so that they share their writes to the journal. */
const BATCH_SIZE = 100;
const WHOLE_LOCKS = "A lock on several names is released as a whole.";

/** Breaks the locks of other clients, and resolves to the exit code. */
export async function breakLocks(args: ParsedArgs): Promise<number> {
  if (args.text("token") === undefined) return await breakMatching(args);
  const { name, ...options } = readBreak(args);
  const broken = await withClient(args, (client) => client.break(name, options));
  for (const party of broken) printMessage(`Broke ${lockText({ ...party, name })}.`);
  await printResult(args, broken);
  return EXIT_CODES.ok;
}

/**
 * Parses the arguments of `distrilock break NAME --token N`.
 *
 * @throws {UsageError} if an option is missing or invalid.
 */
export function readBreak(args: ParsedArgs): BreakOptions & { name: string } {
  const [name = ""] = args.operands;
  if (args.has("dry-run")) throw new UsageError("Cannot combine --dry-run with --token.");
  return { name, token: args.integer("token")!, slot: readSlot(args), reason: readReason(args) };
}

async function breakMatching(args: ParsedArgs): Promise<number> {
  const [text = ""] = args.operands;
  const pattern = new NamePattern(text);
  const slot = readSlot(args);
  const reason = args.has("dry-run") ? "" : readReason(args);
  const [{ held }, nowMs = Date.now()] = await withClient(
    args,
    async (client) => [await client.query(pattern.prefix), client.now()] as const,
  );
  const holders = held.filter((holder) =>
    pattern.matches(holder.name) && (slot === undefined || slot === (holder.slot ?? 0))
  );
  if (holders.length === 0) {
    printMessage(`No held lock matches "${text}".`);
    await printResult(args, []);
    return EXIT_CODES.nothing;
  }
  if (args.has("dry-run")) {
    await printResult(args, holders, (options) => holderTable(holders, options), nowMs);
    printMessage(`Would break ${countText(holders.length)}. ${WHOLE_LOCKS}`);
    return EXIT_CODES.ok;
  }
  const preview = holderTable(holders, { nowMs, isWide: false, width: Infinity });
  printMessage(`These locks match "${text}":\n${preview}${WHOLE_LOCKS}`);
  if (!args.has("yes") && !await confirm(`Break ${countText(holders.length)}? [y/N]`)) {
    printMessage("No locks were broken.");
    return EXIT_CODES.nothing;
  }
  const broken = await withClient(args, (client) => breakAll(client, holders, reason));
  await printResult(args, broken);
  return broken.length > 0 ? EXIT_CODES.ok : EXIT_CODES.nothing;
}

/** Asks a question on the terminal. The end of the input means no. */
async function confirm(question: string): Promise<boolean> {
  if (!isatty(0) || !isatty(2)) {
    throw new UsageError("Cannot ask for confirmation without a terminal. Pass --yes to break these locks.");
  }
  printMessage(question);
  for await (const line of process.stdin) return /^y(?:es)?$/i.test(String(line).trim());
  return false;
}

/** Breaks each holder by its token, which spares later holders. Resolves to those that were broken. */
async function breakAll(
  client: Client,
  holders: readonly NamedParty[],
  reason: string,
): Promise<NamedParty[]> {
  // One break can end several holders: readers share a token, and a lock can have several names or slots.
  const brokenIds = new Set<string>();
  const isBroken = (holder: Party) => brokenIds.has(keyOf(holder));
  const errors: unknown[] = [];
  const breakOne = async ({ name, token, slot }: NamedParty) => {
    try {
      for (const party of await client.break(name, { token: token!, slot, reason })) {
        brokenIds.add(keyOf(party));
      }
    } catch (error) {
      if (!(error instanceof LockError && ["NOT_HELD", "STALE_TOKEN"].includes(error.code))) {
        errors.push(error);
      }
    }
  };
  for (let start = 0; start < holders.length && errors.length === 0; start += BATCH_SIZE) {
    await Promise.all(holders.slice(start, start + BATCH_SIZE).filter((one) => !isBroken(one)).map(breakOne));
  }
  const broken = holders.filter(isBroken);
  printMessage(`Broke ${broken.length} of ${countText(holders.length)}.`);
  if (errors.length > 0) throw errors[0];
  for (const holder of holders) if (!isBroken(holder)) printMessage(`Already gone: ${lockText(holder)}.`);
  return broken;
}

function countText(count: number): string {
  return count === 1 ? "1 lock" : `${count} locks`;
}

function lockText({ name, mode, client, session, since }: NamedParty): string {
  return `lock "${name}" (${mode}), held by ${clientText(client, session)} since ${
    new Date(since).toISOString()
  }`;
}

function holderTable(holders: readonly NamedParty[], options: TableOptions): string {
  const rows = holders.map((
    { name, kind, mode, path, slot, token, since, usedAt, client, session, reason },
  ) => ({
    NAME: name,
    KIND: kind,
    MODE: path === undefined ? mode : `${mode} tree`,
    SLOT: slot?.toString(),
    TOKEN: token?.toString(),
    FOR: age(options.nowMs - since),
    CLIENT: clientText(client, session),
    "LAST USED": usedAt === undefined ? "" : `${age(options.nowMs - usedAt)} ago`,
    REASON: reason,
  }));
  return table(
    ["NAME", "KIND", "MODE", "SLOT", "TOKEN", "FOR", "CLIENT", "LAST USED", "REASON"],
    rows,
    options,
  );
}
