// Runs Terraform and OpenTofu, if installed, with the `http` backend locking at a daemon with access keys and
// storing its state on a separate server.
import { deepEqual, equal, notEqual } from "node:assert/strict";
import { startDaemon, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { hasTool, runTool } from "../../support/tools.ts";

const OTHER = { ID: "9db590f1-b6fe-c5f2-2678-8804f089deba", Operation: "OperationTypePlan", Who: "ana@app3" };

/** Starts a server that stores one state file, and calls `onWrite` before replacing it. */
function startStateServer(onWrite: () => Promise<void>): Deno.HttpServer<Deno.NetAddr> {
  let state: string | undefined;
  return Deno.serve({ port: 0, hostname: "127.0.0.1", onListen: () => {} }, async (request) => {
    if (request.method === "GET") {
      return new Response(state ?? "", { status: state === undefined ? 404 : 200 });
    }
    await onWrite();
    state = await request.text();
    return new Response();
  });
}

for (const program of ["terraform", "tofu"]) {
  Deno.test(`[H-50] [H-51] [H-53] [H-54] ${program} locks, is refused, and forces an unlock`, {
    ignore: !hasTool(program),
  }, async () => {
    // Disable the update check.
    Deno.env.set("CHECKPOINT_DISABLE", "1");
    using files = temporaryDirectory();
    await using daemon = await startDaemon({ accessKeys: { ana: "read,acquire,break:terraform/*" } });
    const peer = new RestPeer(daemon);
    const headers = { authorization: `Bearer ${testAccessKey("ana")}` };
    const holders = async () =>
      (await peer.request("GET /v1/who?name=terraform/prod", { headers })).body.held;
    const reasons: string[] = [];
    await using states = startStateServer(async () => {
      for (const { reason } of await holders()) reasons.push(reason);
    });
    const lock = `http://127.0.0.1:${daemon.httpPort}/terraform/prod`;
    Deno.writeTextFileSync(
      `${files.path}/main.tf`,
      `terraform {
        backend "http" {
          address        = "http://127.0.0.1:${states.addr.port}/prod.tfstate"
          lock_address   = "${lock}"
          unlock_address = "${lock}"
          username       = "ana"
          password       = "${testAccessKey("ana")}"
        }
      }
      output "answer" { value = 42 }`,
    );
    const run = async (...args: string[]) =>
      await runTool(program, [`-chdir=${files.path}`, ...args]) ?? { code: -1, text: "" };
    const apply = () => run("apply", "-auto-approve", "-input=false", "-no-color");

    const initialized = await run("init", "-input=false", "-no-color");
    equal(initialized.code, 0, initialized.text);
    const applied = await apply();
    equal(applied.code, 0, applied.text);
    deepEqual(reasons, ["OperationTypeApply"], "the lock was held while the state was written");
    deepEqual(await holders(), []);

    equal((await peer.request("LOCK /terraform/prod", { headers, body: OTHER })).status, 200);
    const refused = await apply();
    equal(refused.code, 1);
    const [, lockId = ""] = /already locked:\s+ID=(\S+)/.exec(refused.text) ?? [];
    notEqual(lockId, "", refused.text);
    const forced = await run("force-unlock", "-force", lockId);
    equal(forced.code, 0, forced.text);
    equal((await apply()).code, 0);
  });
}
