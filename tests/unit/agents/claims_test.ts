// The rules of agents' claims: conflicts, the queue, deadlocks, the end of a turn, and notices.
import { deepEqual, equal, match } from "node:assert/strict";
import type { Claim } from "../../../agents/messages.ts";
import { ClaimTable } from "../../../agents/claims.ts";

const DAY_MS = 86_400_000;
/** An `idleBefore` at which no agent is idle. */
const NOBODY_IDLE = -1;

/** Returns the claim of an edit. The agent "a/1" is a subagent of "a". */
function claim(agent: string, name: string, fields: Partial<Claim> = {}): Claim {
  const target = { kind: "path", name, worktree: "/repo", branch: "main" } as const;
  return { ...target, agent, access: "write", reason: "", since: 0, ...fields };
}

function tableWith(...held: Claim[]): ClaimTable {
  const table = new ClaimTable();
  for (const { agent } of held) table.touch(agent, 0);
  table.grant(held);
  return table;
}

function namesOf(claims: readonly Claim[]): string[] {
  return claims.map(({ name }) => name);
}

function blocks(held: Claim, requested: Claim): boolean {
  return tableWith(held).conflicts([requested]).length > 0;
}

Deno.test("a path conflicts with its parents and children, in every worktree", () => {
  const held = claim("a", "src/db");
  const paths = [".", "src", "src/db", "src/db/x.ts", "src/db2", "docs"];
  const blocked = paths.filter((path) => blocks(held, claim("b", path, { worktree: "/other" })));
  deepEqual(blocked, [".", "src", "src/db", "src/db/x.ts"]);
});

Deno.test("a named resource conflicts only with the same name", () => {
  const held = claim("a", "port", { kind: "name" });
  equal(blocks(held, claim("b", "port", { kind: "name" })), true);
  equal(blocks(held, claim("b", "port/80", { kind: "name" })), false);
  equal(blocks(held, claim("b", "port")), false);
});

Deno.test("readers share a file, and exclude writers", () => {
  const reader = claim("a", "x", { access: "read" });
  equal(blocks(reader, claim("b", "x", { access: "read" })), false);
  equal(blocks(reader, claim("b", "x")), true);
  equal(blocks(claim("b", "x"), reader), true);
});

Deno.test("a subagent shares files with its main agent, but not with other subagents", () => {
  equal(blocks(claim("a", "x"), claim("a/1", "x")), false);
  equal(blocks(claim("a/1", "x"), claim("a", "x")), false);
  equal(blocks(claim("a/1", "x"), claim("a/2", "x")), true);
});

Deno.test("only claims that add something are missing", () => {
  const table = tableWith(claim("a", "src"), claim("a", "docs", { access: "read" }));
  const explicit = claim("a", "src/y", { isExplicit: true });
  const requested = [claim("a", "src/x"), explicit, claim("a", "docs"), claim("a", "docs")];
  deepEqual(namesOf(table.missing(requested)), ["src/y", "docs"]);
});

Deno.test("a waiter goes first once it is unblocked, but holds up no free file before that", () => {
  const table = tableWith(claim("a", "x"));
  const first = [claim("b", "x"), claim("b", "y")];
  const second = [claim("c", "y")];
  table.wait("first", first, 0, false);
  table.wait("second", second, 0, false);
  deepEqual(table.ahead(second, "second", NOBODY_IDLE), []);
  table.endTurn("a");
  deepEqual(table.ahead(second, "second", NOBODY_IDLE), [claim("b", "y")]);
  deepEqual(table.ahead(first, "first", NOBODY_IDLE), []);
});

Deno.test("a wait that would close a cycle is refused", () => {
  const table = tableWith(claim("a", "x"), claim("b", "y"), claim("c", "z"));
  equal(table.wait("1", [claim("a", "y")], 0, false), true);
  equal(table.wait("2", [claim("b", "z")], 0, false), true);
  equal(table.wait("3", [claim("c", "x")], 0, false), false);
  deepEqual(namesOf(table.waiting), ["y", "z"]);
});

Deno.test("silent waiters and inactive agents expire, but holders do not", () => {
  const table = tableWith(claim("a", "x"));
  table.touch("b", 0);
  table.wait("1", [claim("b", "x")], 0, false);
  table.expire(1_000);
  equal(table.waiting.length, 1);
  table.expire(DAY_MS);
  deepEqual([table.waiting, table.knows("a"), table.knows("b")], [[], true, false]);
});

Deno.test("a subagent's activity keeps its main agent active", () => {
  const table = tableWith(claim("a", "x"), claim("b", "y"));
  table.touch("a/1", 20);
  deepEqual(namesOf(table.active(table.held, 10)), ["x"]);
});

Deno.test("a main agent's explicit claims last until its session ends", () => {
  const table = tableWith(
    claim("a", "edited"),
    claim("a", "explicit", { isExplicit: true }),
    claim("a/1", "delegated", { isExplicit: true }),
    claim("b", "unrelated"),
  );
  table.endTurn("a");
  deepEqual(namesOf(table.held), ["explicit", "delegated", "unrelated"]);
  table.interrupt("a");
  deepEqual(namesOf(table.held), ["explicit", "unrelated"]);
  table.endSession("a");
  deepEqual(namesOf(table.held), ["unrelated"]);
});

Deno.test("a subagent may delete its main agent's files, but not rewrite their worktree", () => {
  const table = tableWith(
    claim("a", "src/x"),
    claim("b", "src/y"),
    claim("c", "src/z", { worktree: "/other" }),
  );
  deepEqual(namesOf(table.endangered({ paths: ["/repo/src"] }, "a/1")), ["src/y"]);
  deepEqual(namesOf(table.endangered({ paths: ["/repo"], worktree: "/repo" }, "a/1")), ["src/x", "src/y"]);
});

Deno.test("claims and notices survive a restart, and a notice is delivered once", () => {
  const broken = claim("a", "x");
  const table = tableWith(broken, claim("a", "y"));
  table.revoke([broken], "it was broken");
  const restored = new ClaimTable(JSON.parse(JSON.stringify(table)));
  deepEqual(namesOf(restored.held), ["y"]);
  match(restored.takeNotices("a").join(), /^You lost your claim on x: it was broken/);
  deepEqual(restored.takeNotices("a"), []);
});
