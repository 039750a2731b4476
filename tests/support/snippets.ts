/**
 * Makes the TypeScript snippets of the documentation usable outside their page.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { temporaryDirectory } from "./daemon/daemon.ts";

const ROOT = new URL("../../", import.meta.url);

/** Globals that snippets may use without declaring them. A snippet's own declaration takes precedence. */
const SNIPPET_GLOBALS = `
declare const client: import("${ROOT}mod.ts").Client;
declare const lock: import("${ROOT}mod.ts").Lock;
declare const sql: import("postgres").Sql;
declare const database: import("node:sqlite").DatabaseSync;
declare const fence: import("${ROOT}examples/fencing/sqlite.ts").SqliteFence;
declare const redis: import("${ROOT}examples/fencing/redis.ts").ScriptRunner;
declare const app: { fetch(request: Request): Promise<Response> };
declare const body: string;
declare const url: string;
declare const job: { id: string; attemptsStarted: number };
declare const db: { query(sql: unknown, values: readonly unknown[]): Promise<void> };
declare const signingFetch: (request: Request) => Promise<Response>;
declare function rebill(id: number, options: { token: number; signal?: AbortSignal }): Promise<void>;
declare function recalculate(total: unknown): Promise<string>;
declare function finishRunningJobs(): Promise<void>;
declare const tenant: string;
declare function runExport(tenant: string): Promise<void>;
declare function callPartner(): Promise<void>;
declare function retryIn(ms: number): Promise<void>;
declare function mail(id: number): Promise<void>;
declare function save(token: number): Promise<void>;
`;

/** Rewrites a snippet's imports so that they resolve from any directory. */
export function rooted(fragment: string): string {
  return fragment
    .replaceAll('from "@distrilock/client"', `from "${ROOT}client/mod.ts"`)
    .replaceAll('"@distrilock/client/testing"', `"${ROOT}server/testing/mod.ts"`)
    .replaceAll('from "./', `from "${ROOT}`)
    .replaceAll('from "../', `from "${ROOT}`);
}

/** Rejects if a snippet has a type error. */
export async function checkTypes(snippets: readonly { title: string; text: string }[]): Promise<void> {
  using directory = temporaryDirectory();
  Deno.writeTextFileSync(`${directory.path}/surroundings.d.ts`, SNIPPET_GLOBALS);
  const files = snippets.map(({ title, text }) => {
    const path = `${directory.path}/${title.replaceAll(/\W/g, "_")}.ts`;
    const reference = '/// <reference path="./surroundings.d.ts" />';
    Deno.writeTextFileSync(path, `${reference}\nexport {};\n${rooted(text)}\n`);
    return path;
  });
  const { success, stderr } = await new Deno.Command(Deno.execPath(), {
    args: ["check", "--quiet", "--config", fileURLToPath(new URL("deno.json", ROOT)), ...files],
    env: { NO_COLOR: "1" },
  }).output();
  ok(success, new TextDecoder().decode(stderr));
}
