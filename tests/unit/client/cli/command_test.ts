/**
 * Options, operands, the tail, durations, and what people are told who mistype.
 *
 * @module
 */
import { deepEqual, equal, throws } from "node:assert/strict";
import { nearest, UsageError, Words, type WordsSpec } from "../../../../client/cli/command.ts";
import { parseDuration } from "../../../../client/protocol/duration.ts";

const SPEC: WordsSpec = {
  name: "try",
  operands: "[WORD…] -- CMD",
  options: [
    { name: "quick", short: "q", help: "" },
    { name: "no-wait", short: "n", help: "" },
    { name: "reason", short: "r", value: "TEXT", help: "" },
    { name: "label", value: "TEXT", repeats: true, help: "" },
  ],
};

Deno.test("Words tells options, operands and the tail apart", () => {
  const words = new Words(["a", "-qr", "why", "--label=x", "b", "--label", "-y", "--", "--quick", "c"], SPEC);
  deepEqual(words.operands, ["a", "b"]);
  deepEqual(words.tail, ["--quick", "c"]);
  deepEqual([words.has("quick"), words.text("reason"), words.texts("label")], [true, "why", ["x", "-y"]]);
  equal(new Words(["a"], SPEC).tail, undefined);
});

Deno.test("Words refuses an option that is none, and says which may be meant", () => {
  throws(() => new Words(["--reson", "x"], SPEC), {
    message: /--reson: try has no such option; did you mean --reason\?$/,
  });
  throws(() => new Words(["--rea=x"], SPEC), { message: /did you mean --reason\?$/ });
  throws(() => new Words(["--steal"], SPEC), { message: /--steal: try has no such option$/ });
  throws(() => new Words(["-z"], SPEC), { message: /-z: try has no such option$/ });
});

Deno.test("Words says what to write for the options of flock and Consul, where a command is run", () => {
  const wanted = {
    "-c": "-- sh -c '…'",
    "-s": "--mode shared",
    "--nonblock": "--no-wait",
    "--timeout": "--wait",
    "-n=3": "--slots 3",
  };
  for (const [option, want] of Object.entries(wanted)) {
    const message = `Cannot use ${option}: try has no such option; want ${want}`;
    throws(() => new Words(["a", option], SPEC), { message });
  }
  throws(() => new Words(["-s"], { ...SPEC, operands: "NAME" }), { message: /has no such option$/ });
});

Deno.test("Words takes a text that begins with a dash after --, and says so", () => {
  const spec: WordsSpec = { ...SPEC, operands: "NAME [TEXT]" };
  deepEqual(new Words(["-q", "temp", "--", "-5"], spec).operands, ["temp", "-5"]);
  throws(() => new Words(["temp", "-5"], spec), { message: /; want -- before a text that begins with -$/ });
});

Deno.test("Words refuses a value too few and too many", () => {
  for (
    const words of [["--reason"], ["-r"], ["--reason", "--quick"], ["--quick=yes"], ["-r", "a", "-r", "b"]]
  ) throws(() => new Words(words, SPEC), UsageError, words.join(" "));
  equal(new Words(["--reason=--quick"], SPEC).text("reason"), "--quick");
});

Deno.test("Words refuses operands that the usage does not have", () => {
  const refusal = (operands: string, ...args: string[]) => {
    try {
      return new Words(args, { name: "try", operands, options: [] }).operands.length;
    } catch (error) {
      return (error as UsageError).message;
    }
  };
  deepEqual([refusal("NAME [TEXT]", "a", "../b"), refusal("[PREFIX]"), refusal("a|b …", "b", "c", "d")], [
    2,
    0,
    3,
  ]);
  equal(refusal("NAME"), "Cannot run try: want NAME");
  equal(refusal("NAME", "--help"), 0);
  equal(refusal("NAME --token N", "a", "b"), 'Cannot use "b": try takes NAME --token N');
  equal(refusal("", "off"), 'Cannot use "off": try takes options only');
  equal(refusal("a|b", "c"), 'Cannot use "c": want a|b');
  equal(refusal("NAME…", "a", "../b"), 'Cannot use "../b": it has a . or .. segment');
  equal(
    refusal("[PREFIX]", "b c"),
    'Cannot use "b c": it has a character outside A-Z a-z 0-9 . _ - : / @ ~ + =',
  );
  equal(refusal("NAME", "a", "--", "true"), "Cannot use --: try runs no command");
});

Deno.test("nearest guesses small mistakes only", () => {
  const words = ["lock", "ls", "who", "watch", "sessions"];
  for (
    const [word, meant] of [["lokc", "lock"], ["lcok", "lock"], ["session", "sessions"], [
      "sess",
      "sessions",
    ]]
  ) {
    equal(nearest(word!, words), meant, word);
  }
  for (const word of ["", "dance", "--", "x"]) equal(nearest(word, words), undefined, word);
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

Deno.test("parseDuration refuses everything else", () => {
  for (
    const text of ["", "s", "-1", "+1", "1 s", "1S", "1w", "1e3", ".5", "5.", "0x10", "2147483648ms", "1s1s"]
  ) {
    equal(parseDuration(text), undefined, text);
  }
});
