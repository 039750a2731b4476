/**
 * CLI output: `--output` formats, the table of holders and waiters, `explain` and events.
 *
 * @module
 */
import { deepEqual, equal, throws } from "node:assert/strict";
import { ParsedArgs, UsageError } from "../../../../client/cli/command.ts";
import {
  explanationText,
  holderText,
  OUTPUT_OPTION,
  partyTable,
  resultText,
  table,
} from "../../../../client/cli/output.ts";
import { jsonLine, tableLine } from "../../../../client/cli/requests.ts";
import { clientText } from "../../../../client/protocol/text.ts";

const NOW = Date.UTC(2026, 0, 2, 3, 4, 5);
const TABLE_OPTIONS = { nowMs: NOW, isWide: false, width: Infinity };

Deno.test("partyTable shows holders, other processes, waiters and omitted counts", () => {
  const client = { name: "b", host: "h", pid: 3 };
  const held = [{ session: "s1", request: 2, mode: "CR", since: NOW - 125_000, token: 7, client }] as const;
  const waiting = [{ session: "s2", request: 3, mode: "EX", since: NOW - 9_000, reason: "why" }] as const;
  const a = { name: "a", held, waiting, heldCount: 1, waitingCount: 3, external: "PR" } as const;
  equal(
    partyTable([a], TABLE_OPTIONS),
    [
      "NAME  STATE    MODE  FOR   TOKEN  CLIENT           REASON",
      "a     held     CR    2m5s  7      b@h[3]",
      "a     held     PR                 another process",
      "a     waiting  EX    9s           s2               why",
      "a     waiting                     and 2 more",
      "",
    ].join("\n"),
  );
  const free = { name: "b", held: [], waiting, heldCount: 0, waitingCount: 1 };
  const [heading] = partyTable([a, free], TABLE_OPTIONS).split("\n");
  equal(heading, "NAME  STATE    MODE  FOR   CLIENT           REASON");
});

Deno.test("partyTable truncates to the terminal width unless the format is wide", () => {
  const held = [{
    session: "s1",
    request: 2,
    mode: "PR",
    convertingTo: "EX",
    since: NOW,
    token: 7,
    owner: "job",
    labels: { team: "billing", x: "" },
    expires: NOW + 30_000,
    reason: "a very long reason",
  }] as const;
  const waiting = [{ session: "s2", request: 3, mode: "EX", since: NOW }] as const;
  const state = { name: "a", held, waiting, heldCount: 1, waitingCount: 1 };
  equal(
    partyTable([state], { ...TABLE_OPTIONS, isWide: true }),
    [
      "NAME  STATE    MODE   FOR  TOKEN  ENDS    CLIENT  OWNER  LABELS           REASON",
      "a     held     PR→EX  0s   7      in 30s  s1      job    team=billing,x=  a very long reason",
      "a     waiting  EX     0s                  s2",
      "",
    ].join("\n"),
  );
  equal(
    partyTable([state], { ...TABLE_OPTIONS, width: 52 }),
    [
      "NAME  STATE    MODE   FOR  TOKEN  CLIENT  REASON",
      "a     held     PR→EX  0s   7      s1      a very lo…",
      "a     waiting  EX     0s          s2",
      "",
    ].join("\n"),
  );
});

Deno.test("a disconnected holder is shown with its lock's expiry", () => {
  const held = [{
    ...a,
    mode: "EX",
    since: NOW,
    detachedUntil: NOW + 595_000,
    expires: NOW + 999_000,
  }] as const;
  const state = { name: "x", held, waiting: [], heldCount: 1, waitingCount: 0, external: null } as const;
  equal(
    partyTable([state], TABLE_OPTIONS),
    "NAME  STATE  MODE  FOR  ENDS                     CLIENT\n" +
      "x     held   EX    0s   in 9m55s, not connected  billing@app3[7]\n",
  );
  equal(
    explanationText([state], NOW),
    "x\n  held  EX  billing@app3[7]  since 0s, ends in 9m55s, not connected\n",
  );
  equal(holderText(state, NOW), "held by billing@app3[7] for 0s, ends in 9m55s, not connected");
});

Deno.test("partyTable is empty without locks", () => {
  equal(partyTable([], TABLE_OPTIONS), "");
  const free = { name: "a", held: [], waiting: [], heldCount: 0, waitingCount: 0, external: null };
  equal(partyTable([free], TABLE_OPTIONS), "");
});

Deno.test("clientText falls back to the session id for an unidentified client", () => {
  equal(clientText({ name: "b", host: "h", pid: 3 }, "s1"), "b@h[3]");
  equal(clientText({ host: "h", pid: 3 }, "s1"), "@h[3]");
  equal(clientText({ host: "h" }, "s1"), "s1@h");
  equal(clientText(undefined, "s1"), "s1");
  equal(clientText({ host: "h" }), "@h");
});

const a = { session: "sa", request: 1, client: { name: "billing", host: "app3", pid: 7 } } as const;
const b = { session: "sb", request: 4, owner: "job" } as const;

Deno.test("explanationText shows holders, blockers, queue positions, ages and reasons", () => {
  const names = [{
    name: "in/1",
    held: [{ ...a, mode: "EX", since: NOW - 192_000, token: 1805, expires: NOW + 20_000, reason: "nightly" }],
    waiting: [
      { ...b, mode: "PR", since: NOW - 10_000, position: 1, blockedBy: [{ session: "sa", request: 1 }] },
      {
        session: "sc",
        request: 1,
        mode: "EX",
        since: NOW - 1_000,
        reason: "late",
        position: 2,
        blockedBy: [
          { session: "sa", request: 1 },
          { session: "sb", request: 4 },
          { session: "sd", request: 1 },
        ],
      },
    ],
    heldCount: 1,
    waitingCount: 5,
    external: null,
  }, {
    name: "free",
    held: [],
    waiting: [],
    heldCount: 0,
    waitingCount: 0,
    external: null,
  }] as const;
  equal(
    explanationText(names, NOW),
    `in/1
  held  EX  billing@app3[7]  since 3m12s, token 1805, expires in 20s  nightly
  1st   PR  session sb/job   for 10s ← billing@app3[7]
  2nd   EX  session sc       for 1s ← billing@app3[7], session sb/job, session sd  late
            and 3 more

free
  free
`,
  );
});

Deno.test("explanationText shows external holders and pending conversions", () => {
  const waiting = [{ ...a, mode: "EX", since: NOW, position: 11, blockedBy: [] }] as const;
  const counts = { heldCount: 0, waitingCount: 1 };
  equal(
    explanationText([{ name: "x", held: [], waiting, ...counts, external: "EX" }], NOW),
    "x\n  held  EX  another process\n  11th  EX  billing@app3[7]  for 0s ← another process\n",
  );
  const held = [
    { ...a, mode: "PR", since: NOW, convertingTo: "EX", blockedBy: [{ session: "sb", request: 4 }] },
    { ...b, mode: "PR", since: NOW },
  ] as const;
  equal(
    explanationText([{ name: "x", held, waiting: [], heldCount: 2, waitingCount: 0, external: null }], NOW),
    "x\n  held  PR  billing@app3[7]  since 0s  wants EX ← session sb/job\n  held  PR  session sb/job   since 0s\n",
  );
});

Deno.test("tableLine and jsonLine format events and resync markers", () => {
  const time = new Date(NOW);
  const clock = time.toTimeString().slice(0, 8);
  const party = { ...a, mode: "EX", since: NOW, token: 7, reason: "nightly" } as const;
  equal(
    tableLine({ event: "lost", name: "in/1", party, reason: "session" }, time),
    `${clock}  lost       in/1                      EX    billing@app3[7]  session\n`,
  );
  equal(
    tableLine({ event: "waiting", name: "x", party: { ...b, mode: "PR", since: NOW } }, time),
    `${clock}  waiting    x                         PR    sb\n`,
  );
  equal(
    tableLine({ event: "resync" }, time),
    `${clock}  resync     (a limit has changed, or events are missing)\n`,
  );
  equal(jsonLine({ event: "resync" }, time), '{"time":"2026-01-02T03:04:05.000Z","event":"resync"}\n');
});

Deno.test("resultText supports json and jsonl, and unknown formats are rejected", () => {
  const text = (form: string, found: unknown) => {
    const args = new ParsedArgs(["-o", form], { name: "try", operands: "", options: [OUTPUT_OPTION] });
    return resultText(args, found, () => "for people");
  };
  const names = [{ name: "a" }, { name: "b" }];
  deepEqual(JSON.parse(text("json", names)), names);
  equal(text("jsonl", names), '{"name":"a"}\n{"name":"b"}\n');
  equal(text("jsonl", names[0]), '{"name":"a"}\n');
  equal(text("jsonl", []), "");
  equal(text("table", names), "for people");
  throws(() => text("yaml", names), UsageError);
});

Deno.test("explanationText does not show a name as free when an ancestor or descendant is locked", () => {
  const none = { held: [], waiting: [], heldCount: 0, waitingCount: 0, external: null };
  const holder = { session: "s", request: 1, mode: "EX", since: NOW, path: "site/a" } as const;
  const below = { ...none, name: "site", subtree: true as const, held: [holder], heldCount: 1 };
  const covered = "not held itself, but a path above or below it is";
  for (const [name, state] of [["site", covered], ["site/a/b", covered], ["site/ab", "free"]] as const) {
    const text = explanationText([{ ...none, name }, below], NOW);
    equal(text.split("  held")[0], `${name}\n  ${state}\n\npath locks on site and below\n`);
  }
});

Deno.test("a table can have 200,000 rows", () => {
  const rows = Array.from({ length: 200_000 }, (_, index) => ({ NAME: `n${index}`, STATE: "held" }));
  const lines = table(["NAME", "STATE"], rows, TABLE_OPTIONS).trimEnd().split("\n");
  equal(lines.length, 200_001);
  deepEqual([lines[0], lines[1], lines.at(-1)], ["NAME     STATE", "n0       held", "n199999  held"]);
});
