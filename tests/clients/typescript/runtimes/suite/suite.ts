/**
 * The client suite for every runtime and transport. The runner and the cases use only web APIs and the
 * client.
 *
 * @module
 */
import { within } from "./check.ts";
import { LEASE_CASES } from "./lease_cases.ts";
import { LIFETIME_CASES } from "./lifetime_cases.ts";
import { LOCK_CASES } from "./lock_cases.ts";
import { INSPECTION_CASES } from "./inspection_cases.ts";
import { SESSION_CASES } from "./session_cases.ts";
import { type Cases, ConnectionFixture, Fixture, type Open, type Setting } from "./fixture.ts";
import { STALL_CASES } from "./stall_cases.ts";
import { WEB_LOCK_CASES } from "./web_lock_cases.ts";
import { CONNECTION_CASES, TWO_SERVER_CASES } from "./connection_cases.ts";

const CASES: Cases = {
  ...SESSION_CASES,
  ...LOCK_CASES,
  ...LIFETIME_CASES,
  ...LEASE_CASES,
  ...INSPECTION_CASES,
  ...WEB_LOCK_CASES,
};

/** Titles of the cases that apply to embedded clients, which have no connection. */
export const EMBEDDED_CASE_NAMES: readonly string[] = Object.keys(CASES);

/** The names of all cases. */
export const CASE_NAMES: readonly string[] = Object.keys({
  ...CASES,
  ...CONNECTION_CASES,
  ...TWO_SERVER_CASES,
  ...STALL_CASES,
});

/** Titles of the cases that apply to a daemon without FFI. */
export const WITHOUT_FFI_CASE_NAMES: readonly string[] = CASE_NAMES.filter((name) =>
  !(name in TWO_SERVER_CASES)
);

/** The result of a test case. */
export interface Outcome {
  readonly name: string;
  /** The failure, or null if the case passed. */
  readonly error: string | null;
}

/**
 * Runs all cases on lock names prefixed with `run`. Browsers open only one WebSocket per host at a time (RFC
 * 6455, section 4.1), so they must run the connection cases sequentially.
 */
export async function runSuite(
  setting: Setting,
  run: string,
  order: "at once" | "one by one",
): Promise<readonly Outcome[]> {
  const newFixture = () => new ConnectionFixture(setting, nextPrefix(run));
  const connection = { ...CONNECTION_CASES, ...setting.withoutFfi ? {} : TWO_SERVER_CASES };
  const [together, alone] = order === "at once"
    ? [{ ...CASES, ...connection }, STALL_CASES]
    : [CASES, { ...connection, ...STALL_CASES }];
  const outcomes = await runConcurrently(together, newFixture);
  for (const [name, body] of Object.entries(alone)) outcomes.push(await outcomeOf(name, body, newFixture()));
  return outcomes;
}

/** Runs the cases that need no network connection. */
export async function runEmbeddedCases(open: Open, run: string): Promise<readonly Outcome[]> {
  return await runConcurrently(CASES, () => new Fixture(open, nextPrefix(run)));
}

let lastPrefix = 0;

function nextPrefix(run: string): string {
  return `${run}/${++lastPrefix}`;
}

/** Runs cases concurrently. Each has its own names, clients, relays and servers. */
function runConcurrently<S extends Fixture>(cases: Cases<S>, newFixture: () => S): Promise<Outcome[]> {
  return Promise.all(Object.entries(cases).map(([name, body]) => outcomeOf(name, body, newFixture())));
}

async function outcomeOf<S extends Fixture>(
  name: string,
  body: (fixture: S) => Promise<void>,
  opened: S,
): Promise<Outcome> {
  try {
    await using fixture = opened;
    await within(name, body(fixture));
    return { name, error: null };
  } catch (error) {
    return { name, error: textOf(error) };
  }
}

/** Formats an error with its stack and causes. */
export function textOf(error: unknown): string {
  if (!(error instanceof Error)) return String(error);
  const cause = error.cause === undefined ? "" : `\ncause: ${textOf(error.cause)}`;
  // Some runtimes begin the stack with the message, others do not.
  const stack = error.stack ?? "";
  return `${stack.includes(error.message) ? stack : `${error}\n${stack}`}${cause}`;
}
