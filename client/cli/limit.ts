/**
 * `distrilock limit`: shows, sets or clears an operator's limit on a semaphore.
 *
 * @module
 */
import type { Client } from "../typescript/client.ts";
import { LockError } from "../typescript/errors.ts";
import { SLOTS_MAX } from "../protocol/limits.ts";
import type { NameState } from "../protocol/messages.ts";
import { EXIT_CODES, type ParsedArgs, UsageError } from "./command.ts";
import { limitLine, printMessage, printResult } from "./output.ts";
import { withClient } from "./session.ts";

/** Resolves to the exit code. */
export async function limit(args: ParsedArgs): Promise<number> {
  const [name = "", text] = args.operands;
  if (text !== undefined && args.has("clear")) throw new UsageError("Cannot combine N with --clear.");
  const slots = text === undefined ? undefined : parseLimit(text);
  return await withClient(args, async (client) => {
    if (slots === undefined && !args.has("clear")) return await show(args, client, name);
    const previous = slots === undefined ? await client.clearLimit(name) : await client.setLimit(name, slots);
    printMessage(changeText(name, slots, previous) + await usageText(client, name, slots));
    await printResult(args, { name, limit: slots ?? null, previous: previous ?? null });
    return EXIT_CODES.ok;
  });
}

function parseLimit(text: string): number {
  if (/^\d+$/.test(text) && Number(text) <= SLOTS_MAX) return Number(text);
  throw new UsageError(
    `Invalid limit ${
      JSON.stringify(text)
    }: expected an integer from 0 to ${SLOTS_MAX}. To remove the limit, use --clear.`,
  );
}

async function show(args: ParsedArgs, client: Client, name: string): Promise<number> {
  const state = await client.who(name);
  const { limit = null, limitedAt, limitedBy } = state;
  if (limit === null) printMessage(`"${name}" has no limit.`);
  await printResult(
    args,
    { name, limit, limitedAt, limitedBy },
    ({ nowMs }) => limitLine(state, nowMs),
    client.now(),
  );
  return limit === null ? EXIT_CODES.nothing : EXIT_CODES.ok;
}

function changeText(name: string, slots: number | undefined, previous: number | undefined): string {
  if (slots === undefined) {
    return previous === undefined
      ? `"${name}" has no limit.`
      : `Cleared the limit of ${previous} on "${name}".`;
  }
  const was = previous === undefined ? "" : ` The limit was ${previous}.`;
  return (slots === 0 ? `Paused "${name}".` : `Limited "${name}" to ${slots}.`) + was;
}

/** Says what the change means now, which also reveals a mistyped name. Empty if the name cannot be read. */
async function usageText(client: Client, name: string, limit: number | undefined): Promise<string> {
  let state: NameState;
  try {
    state = await client.who(name);
  } catch (error) {
    if (error instanceof LockError) return "";
    throw error;
  }
  const { heldCount, waitingCount, slots } = state;
  if (slots === undefined) {
    if (limit === undefined) return "";
    return " No semaphore of exactly this name is in use now. The name is not a pattern or prefix, " +
      "and the limit applies only to requests that have slots.";
  }
  const usage = ` In use: ${heldCount}, waiting: ${waitingCount}.`;
  if (limit === undefined) return usage;
  if (limit > slots) return `${usage} Its clients request ${slots} slots, and a limit cannot raise that.`;
  return heldCount > limit ? `${usage} Holders keep their slots until they release them.` : usage;
}
