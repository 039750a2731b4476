import { deepEqual } from "node:assert/strict";
import { fileURLToPath } from "node:url";

const PROGRAM = fileURLToPath(new URL("../../../support/etcd/goaway_program.ts", import.meta.url));
/** The runtime crash occurs in only one of three attempts, so repeat the scenario. */
const TIMES = 12;

Deno.test("GrpcCalls survives a member's GOAWAY on an idle connection", async () => {
  const runs = await Promise.all(Array.from({ length: TIMES }, async () => {
    const args = ["run", "-A", "--no-check", "--quiet", PROGRAM];
    const { code, stderr } = await new Deno.Command(Deno.execPath(), {
      args,
      stdout: "null",
      stderr: "piped",
    })
      .output();
    return { code, errors: new TextDecoder().decode(stderr) };
  }));
  deepEqual(runs, Array(TIMES).fill({ code: 0, errors: "" }));
});
