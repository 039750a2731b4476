/**
 * Argument parsing for `distrilock break`.
 *
 * @module
 */
import { deepEqual, throws } from "node:assert/strict";
import { ParsedArgs, UsageError } from "../../../../client/cli/command.ts";
import { COMMANDS } from "../../../../client/cli/commands.ts";
import { readBreak } from "../../../../client/cli/break.ts";

const BREAK = COMMANDS.find(({ name }) => name === "break")!;

function plan(args: readonly string[]) {
  return readBreak(new ParsedArgs(args, BREAK));
}

Deno.test("readBreak reads a name, a token and a reason", () => {
  deepEqual(plan(["a/b", "--token", "9007199254740991", "--slot=63", "--reason", "host is gone"]), {
    slot: 63,
    name: "a/b",
    token: Number.MAX_SAFE_INTEGER,
    reason: "host is gone",
  });
});

Deno.test("readBreak rejects invalid arguments", () => {
  const reason = ["--reason", "r"];
  for (
    const args of [
      [],
      ["--token", "1", ...reason],
      ["a", "--token", "1", "--dry-run", ...reason],
      ["a", "--token", "1"],
      ["a", "--token", "1", "--reason", ""],
      ["a", "--token", "1", "--reason", "\n"],
      ["a", "--token", "0", ...reason],
      ["a", "--token", "-1", ...reason],
      ["a", "--token", "1e3", ...reason],
      ["a", "--token", "9007199254740992", ...reason],
      ["a", "b", "--token", "1", ...reason],
      ["a\tb", "--token", "1", ...reason],
    ]
  ) throws(() => plan(args), UsageError, args.join(" "));
});
