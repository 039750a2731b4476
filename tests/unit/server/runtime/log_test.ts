import fc from "fast-check";
import { deepEqual, equal, match, ok } from "node:assert/strict";
import {
  createLog,
  type Log,
  LOG_LEVELS,
  type LogLevel,
  SILENT_LOG,
  Throttle,
  throttledLog,
} from "../../../../server/runtime/log.ts";
import { ANY_TEXT } from "../../../support/any_text.ts";

/** 2025-11-21T11:30:00.123Z */
const WALL_MS = 1_763_724_600_123;

function captured(level: LogLevel): { log: Log; lines: string[]; last: () => Record<string, unknown> } {
  const lines: string[] = [];
  const log = createLog({ level, write: (line) => lines.push(line), clock: { wallMs: () => WALL_MS } });
  return { log, lines, last: () => JSON.parse(lines.at(-1) ?? "") };
}

Deno.test("createLog writes one object per line: ts, level, event, then the fields", () => {
  const { log, lines } = captured("info");
  log.info("lock.granted", { name: "invoice/42", token: 7 });
  log.warn("queue.long");
  deepEqual(lines, [
    '{"ts":"2025-11-21T11:30:00.123Z","level":"info","event":"lock.granted","name":"invoice/42","token":7}\n',
    '{"ts":"2025-11-21T11:30:00.123Z","level":"warn","event":"queue.long"}\n',
  ]);
});

Deno.test("createLog drops events below its level", () => {
  for (const [index, level] of LOG_LEVELS.entries()) {
    const { log, lines } = captured(level);
    for (const each of LOG_LEVELS) log[each](`at.${each}`);
    deepEqual(lines.map((line) => JSON.parse(line).level), LOG_LEVELS.slice(index));
  }
});

Deno.test("fields cannot override ts, level or event", () => {
  const { log, last } = captured("info");
  log.error("real", { ts: "never", level: "debug", event: "forged" });
  deepEqual(last(), { ts: "2025-11-21T11:30:00.123Z", level: "error", event: "real" });
});

Deno.test("createLog renders an error with its name, message, code and cause, without stack", () => {
  const { log, last } = captured("info");
  const cause = Object.assign(new TypeError("no such file"), { code: "ENOENT" });
  log.error("store.failed", { error: new RangeError("Cannot open a.lck: gone", { cause }) });
  deepEqual(last()["error"], {
    name: "RangeError",
    message: "Cannot open a.lck: gone",
    cause: { name: "TypeError", message: "no such file", code: "ENOENT" },
  });
});

Deno.test("createLog renders the stack of an error at debug", () => {
  const { log, last } = captured("debug");
  log.error("store.failed", { error: new Error("gone") });
  match((last()["error"] as { stack: string }).stack, /Error: gone\n.*log_test/);
});

Deno.test("createLog writes the event even if a field cannot be serialized", () => {
  const { log, last } = captured("info");
  const circular: Record<string, unknown> = {};
  circular["self"] = circular;
  log.info("odd", { circular });
  equal(last()["event"], "odd");
  match(last()["unloggable"] as string, /circular/i);
  const trap = {
    get field(): string {
      throw new Error("trap");
    },
  };
  log.info("odder", { trap });
  deepEqual([last()["event"], last()["unloggable"]], ["odder", "trap"]);
  log.info("big", { count: 2n ** 64n });
  equal(last()["count"], "18446744073709551616");
});

Deno.test("fields cannot inject line breaks", () => {
  const { log, lines } = captured("info");
  log.info("a\nb", { "c\rd": "e\u0000\u001b[31m\u007f\u0085\u009b\u2028\u2029\u202e\u2066f\ud800" });
  // deno-lint-ignore no-control-regex
  match(lines[0] ?? "", /^[^\u0000-\u001f\u007f-\u009f\u2028-\u202e\u2066-\u2069\ud800]+\n$/);
  equal(
    JSON.parse(lines[0] ?? "")["c\rd"],
    "e\u0000\u001b[31m\u007f\u0085\u009b\u2028\u2029\u202e\u2066f\ud800",
  );
});

Deno.test("arbitrary fields round-trip through a single line", () => {
  fc.assert(
    fc.property(
      ANY_TEXT,
      fc.dictionary(ANY_TEXT, ANY_TEXT, { maxKeys: 5 }),
      (event, fields) => {
        const { log, lines } = captured("info");
        log.info(event, { fields });
        equal(lines.length, 1);
        equal(lines[0]?.indexOf("\n"), (lines[0]?.length ?? 0) - 1);
        const read = JSON.parse(lines[0] ?? "");
        equal(read.event, event);
        deepEqual({ ...read.fields }, { ...fields });
      },
    ),
  );
});

/** Spawns a process that runs `work`, with `log` writing to stderr, and then exits. */
function startLogging(work: string): Deno.ChildProcess {
  const [log, libc] = ["server/runtime/log.ts", "ffi/libc.ts"].map((path) =>
    JSON.stringify(import.meta.resolve(`../../../../${path}`))
  );
  const code = `import { createLog, LineWriter } from ${log};
    import { Libc } from ${libc};
    const clock = { now: () => performance.now(), wallMs: () => 0 };
    const output = new LineWriter(2, Libc.open(), clock);
    const log = createLog({ level: "info", write: (line) => output.write(line), clock });
    ${work}
    Deno.exit(0);`;
  return new Deno.Command(Deno.execPath(), {
    args: ["run", "-A", "--quiet", "--no-lock", `data:text/javascript,${encodeURIComponent(code)}`],
    stdin: "piped",
    stdout: "piped",
    stderr: "piped",
  }).spawn();
}

Deno.test("LineWriter flushes all lines at exit, even beyond the pipe's capacity", async () => {
  const child = startLogging(`log.info("first", { text: "zwölf\\n" });
    for (let id = 0; id < 5_000; id++) log.info("next", { id });
    log.info("long", { text: "x".repeat(100_000) });
    log.info("last");`);
  await child.stdin.close();
  const { success, stdout, stderr } = await child.output();
  ok(success);
  equal(new TextDecoder().decode(stdout), "");
  const line = (fields: string) => `{"ts":"1970-01-01T00:00:00.000Z","level":"info","event":${fields}}\n`;
  equal(
    new TextDecoder().decode(stderr),
    line('"first","text":"zwölf\\n"') +
      Array.from({ length: 5_000 }, (_, id) => line(`"next","id":${id}`)).join("") +
      line(`"long","text":"${"x".repeat(100_000)}"`) + line('"last"'),
  );
});

Deno.test("LineWriter does not block on a stalled reader, and reports dropped lines", async () => {
  const count = 30_000;
  const child = startLogging(`for (let id = 0; id < ${count}; id++) log.info("next", { id });
    console.log("not blocked");
    await Deno.stdin.read(new Uint8Array(1));
    log.info("last");`);
  const { value } = await child.stdout.pipeThrough(new TextDecoderStream()).getReader().read();
  equal(value, "not blocked\n");
  let text = "";
  for await (const part of child.stderr.pipeThrough(new TextDecoderStream())) {
    text += part;
    if (part.includes("log.dropped")) await child.stdin.close();
  }
  const lines = text.trimEnd().split("\n").map((line) => JSON.parse(line));
  const [dropped, last] = lines.splice(-2);
  deepEqual(lines.map(({ id }) => id), lines.map((_, index) => index));
  deepEqual([dropped.event, dropped.count, last.event], ["log.dropped", count - lines.length, "last"]);
  ok((await child.status).success);
});

Deno.test("SILENT_LOG writes nothing", () => {
  for (const level of LOG_LEVELS) equal(SILENT_LOG[level]("any"), undefined);
});

Deno.test("Throttle writes the first line immediately and summarizes repeats", () => {
  const lines: string[] = [];
  using throttle = new Throttle();
  const write = (by: string, text: string) =>
    throttle.write("denied", by, ({ count = 1 }) => lines.push(`${by} ${text} ${count}`));
  for (const text of ["a", "b", "c"]) write("eve", text);
  write("mallory", "a");
  deepEqual(lines.splice(0), ["eve a 1", "mallory a 1"]);
  throttle.flush();
  deepEqual(lines.splice(0), ["eve c 2"]);
  write("eve", "d");
  write("mallory", "b");
  deepEqual(lines.splice(0), ["mallory b 1"]);
  throttle.flush();
  deepEqual(lines.splice(0), ["eve d 1"]);
});

Deno.test("Throttle bounds its output for any number of clients, and counts every line", () => {
  const counts: number[] = [];
  {
    using throttle = new Throttle();
    for (let by = 0; by < 10_000; by++) {
      throttle.write("denied", `${by}`, ({ count = 1 }) => counts.push(count));
    }
    equal(counts.length, 101);
  }
  equal(counts.reduce((sum, count) => sum + count), 10_000);
  equal(counts.length, 102);
});

Deno.test("throttledLog throttles warnings per event, but not lower levels", () => {
  let text = "";
  const log = createLog({ level: "info", clock: { wallMs: () => 0 }, write: (line) => text += line });
  {
    using throttle = new Throttle();
    const throttled = throttledLog(log, throttle);
    for (const id of [1, 2, 3]) {
      throttled.warn("warning", { id });
      throttled.info("notice", { id });
    }
  }
  const lines = text.trim().split("\n").map((line) => JSON.parse(line));
  deepEqual(lines.map(({ event, id, count }) => [event, id, count]), [
    ["warning", 1, undefined],
    ["notice", 1, undefined],
    ["notice", 2, undefined],
    ["notice", 3, undefined],
    ["warning", 3, 2],
  ]);
});
