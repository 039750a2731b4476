/**
 * Argument parsing, durations and suggestions for typos.
 *
 * @module
 */
import { deepEqual, equal, throws } from "node:assert/strict";
import { type ArgsSpec, closestMatch, ParsedArgs, UsageError } from "../../../../client/cli/command.ts";
import { parseDuration } from "../../../../client/protocol/duration.ts";

const SPEC: ArgsSpec = {
  name: "try",
  operands: "[WORD…] -- CMD",
  options: [
    { name: "quick", short: "q", help: "" },
    { name: "no-wait", short: "n", help: "" },
    { name: "reason", short: "r", value: "TEXT", help: "" },
    { name: "label", value: "TEXT", repeats: true, help: "" },
  ],
};

Deno.test("the parser separates options, operands and the command after --", () => {
  const words = new ParsedArgs(
    ["a", "-qr", "why", "--label=x", "b", "--label", "-y", "--", "--quick", "c"],
    SPEC,
  );
  deepEqual(words.operands, ["a", "b"]);
  deepEqual(words.tail, ["--quick", "c"]);
  deepEqual([words.has("quick"), words.text("reason"), words.texts("label")], [true, "why", ["x", "-y"]]);
  equal(new ParsedArgs(["a"], SPEC).tail, undefined);
});

Deno.test("the parser rejects an unknown option and suggests a similar one", () => {
  throws(() => new ParsedArgs(["--reson", "x"], SPEC), {
    message: 'Unknown option --reson for "try". Did you mean --reason?',
  });
  throws(() => new ParsedArgs(["--rea=x"], SPEC), { message: /Did you mean --reason\?$/ });
  throws(() => new ParsedArgs(["--steal"], SPEC), { message: 'Unknown option --steal for "try".' });
  throws(() => new ParsedArgs(["-z"], SPEC), { message: 'Unknown option -z for "try".' });
});

Deno.test("the parser suggests equivalents of flock and Consul options", () => {
  const wanted = {
    "-c": "-- sh -c '…'",
    "-s": "--mode shared",
    "--nonblock": "--no-wait",
    "--timeout": "--wait",
    "-n=3": "--slots 3",
  };
  for (const [option, want] of Object.entries(wanted)) {
    const message = `Unknown option ${option} for "try". Use ${want}.`;
    throws(() => new ParsedArgs(["a", option], SPEC), { message });
  }
  throws(() => new ParsedArgs(["-s"], { ...SPEC, operands: "NAME" }), {
    message: 'Unknown option -s for "try".',
  });
});

Deno.test("the parser requires -- before a value that starts with a dash", () => {
  const spec: ArgsSpec = { ...SPEC, operands: "NAME [TEXT]" };
  deepEqual(new ParsedArgs(["-q", "temp", "--", "-5"], spec).operands, ["temp", "-5"]);
  throws(() => new ParsedArgs(["temp", "-5"], spec), {
    message: / Put -- before a value that starts with a dash\.$/,
  });
});

Deno.test("the parser rejects missing and extra option values", () => {
  for (
    const words of [["--reason"], ["-r"], ["--reason", "--quick"], ["--quick=yes"], ["-r", "a", "-r", "b"]]
  ) throws(() => new ParsedArgs(words, SPEC), UsageError, words.join(" "));
  equal(new ParsedArgs(["--reason=--quick"], SPEC).text("reason"), "--quick");
});

Deno.test("the parser validates operands against the usage string", () => {
  const refusal = (operands: string, ...args: string[]) => {
    try {
      return new ParsedArgs(args, { name: "try", operands, options: [] }).operands.length;
    } catch (error) {
      return (error as UsageError).message;
    }
  };
  deepEqual([refusal("NAME [TEXT]", "a", "../b"), refusal("[PREFIX]"), refusal("a|b …", "b", "c", "d")], [
    2,
    0,
    3,
  ]);
  equal(refusal("NAME"), 'Missing argument NAME for "try".');
  equal(refusal("NAME", "--help"), 0);
  equal(refusal("NAME --token N", "a", "b"), 'Invalid argument "b": try takes NAME --token N.');
  equal(refusal("", "off"), 'Invalid argument "off": try takes options only.');
  equal(refusal("a|b", "c"), 'Invalid argument "c": expected a|b.');
  equal(refusal("NAME…", "a", ""), 'Invalid argument "": it is empty.');
  equal(
    refusal("[PREFIX]", "b\nc"),
    'Invalid argument "b\\nc": it has a control character.',
  );
  equal(refusal("NAME", "a", "--", "true"), 'Unexpected --: "try" does not run a command.');
});

Deno.test("suggestions are limited to close matches", () => {
  const words = ["lock", "ls", "who", "watch", "sessions"];
  for (
    const [word, meant] of [["lokc", "lock"], ["lcok", "lock"], ["session", "sessions"], [
      "sess",
      "sessions",
    ]]
  ) {
    equal(closestMatch(word!, words), meant, word);
  }
  for (const word of ["", "dance", "--", "x"]) equal(closestMatch(word, words), undefined, word);
});

Deno.test("parseDuration reads seconds and units", () => {
  for (
    const [text, ms] of [
      ["0", 0],
      ["30", 30_000],
      ["0.5", 500],
      ["500ms", 500],
      ["30s", 30_000],
      ["5m", 300_000],
      ["2h", 7_200_000],
      ["1d", 86_400_000],
      ["2147483647ms", 2_147_483_647],
    ] as const
  ) equal(parseDuration(text), ms, text);
});

Deno.test("parseDuration rejects malformed and out-of-range input", () => {
  for (
    const text of ["", "s", "-1", "+1", "1 s", "1S", "1w", "1e3", ".5", "5.", "0x10", "2147483648ms", "1s1s"]
  ) {
    equal(parseDuration(text), undefined, text);
  }
});
