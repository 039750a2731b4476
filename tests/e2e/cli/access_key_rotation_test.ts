// What operators see while they replace an access key.
import { deepEqual, doesNotMatch, match } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { openHistory } from "../../../server/history/open.ts";
import { accessKeyDigest } from "../../../server/auth/access_keys.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { startDaemon, startDaemonProcess } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

const digestOf = (key: string) => accessKeyDigest(testAccessKey(key)).toString("hex");

/** Returns the variable with the key of `admin`, and these keys of `app`. */
function variablesOf(...keys: string[]): { DISTRILOCK_ACCESS_KEYS_TEXT: string } {
  const lines = keys.map((key) => `app sha256:${digestOf(key)} acquire:*`);
  lines.push(`admin sha256:${digestOf("admin")} read,admin:*`);
  return { DISTRILOCK_ACCESS_KEYS_TEXT: lines.join("\n") };
}

async function asAdmin(url: string, ...args: string[]): Promise<string> {
  const environment = { DISTRILOCK_ACCESS_KEY: testAccessKey("admin") };
  return (await runCommand(url, args, { environment })).output;
}

async function checkLockedOut(url: string): Promise<void> {
  const history = () => asAdmin(url, "history", "report", "-o", "jsonl");
  await eventually("the hold ends", async () => /"ended"/.test(await history()), 20_000);
  const { outcome, why } = JSON.parse((await history()).trim().split("\n").at(-1)!);
  deepEqual([outcome, why], ["kicked", "the access key was revoked or has expired"]);
}

Deno.test("[P-210] sessions shows the start of each key's digest", async () => {
  await using daemon = await startDaemonProcess({
    environment: variablesOf("old", "new"),
    permissions: ["-A"],
  });
  await using _late = await connect(daemon.url, { name: "late", accessKey: testAccessKey("old") });
  await using _early = await connect(daemon.url, { name: "early", accessKey: testAccessKey("new") });
  const output = await asAdmin(daemon.url, "sessions");
  match(output, new RegExp(` app ${digestOf("old").slice(0, 8)} +late`));
  match(output, new RegExp(` app ${digestOf("new").slice(0, 8)} +early`));
  doesNotMatch(await asAdmin(daemon.url, "sessions", "-o", "json"), new RegExp(digestOf("old").slice(0, 9)));
});

Deno.test("[P-211] the history names the key of a client that a restart has locked out", async () => {
  const environment = variablesOf("old", "new");
  await using daemon = await startDaemonProcess({ environment, permissions: ["-A"] });
  await using straggler = await connect(daemon.url, { accessKey: testAccessKey("old"), grace: "6s" });
  await straggler.acquire("report");
  Object.assign(environment, variablesOf("new"));
  await daemon.restart();
  await checkLockedOut(daemon.url);
});

Deno.test("[P-211] the history names the key of a client that a reload has locked out", async () => {
  const remaining = { admin: "read:*", "app+2": "acquire:*" };
  await using daemon = await startDaemon({ openHistory, accessKeys: { ...remaining, app: "acquire:*" } });
  await using straggler = await connect(daemon.url, { accessKey: testAccessKey("app"), grace: "3s" });
  await straggler.acquire("report");
  await daemon.replaceAccessKeys(remaining);
  await checkLockedOut(daemon.url);
});
