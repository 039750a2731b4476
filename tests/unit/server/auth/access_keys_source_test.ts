import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { AccessKeysFileError, openAccessKeys } from "../../../../server/auth/access_keys.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { createLog } from "../../../../server/runtime/log.ts";
import { Refusal } from "../../../../server/runtime/refusal.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { testAccessKey, writeAccessKeys } from "../../../support/daemon/access_keys.ts";

function setUp(path: string) {
  let text = "";
  const log = createLog({ level: "info", clock: SYSTEM_CLOCK, write: (line) => text += line });
  const events = () =>
    text.trimEnd().split("\n").filter((line) => line !== "").map((line) => JSON.parse(line));
  return { open: () => openAccessKeys(path, { clock: SYSTEM_CLOCK, log }), events };
}

Deno.test("loading the file logs the key count and warns about loose file permissions", () => {
  using files = temporaryDirectory();
  const path = `${files.path}/access-keys`;
  writeAccessKeys(path, { alice: "read:*", anonymous: "read:status/*" });
  const { open, events } = setUp(path);
  const cases = [[0o600, false], [0o640, false], [0o644, true], [0o660, true], [0o602, true]] as const;
  for (const [mode, warned] of cases) {
    Deno.chmodSync(path, mode);
    const before = events().length;
    equal(open().authenticator.authenticate(testAccessKey("alice")).subject, "alice");
    const logged = events().slice(before);
    deepEqual(
      logged.map(({ event }) => event),
      warned ? ["access_keys.exposed", "access_keys.loaded"] : ["access_keys.loaded"],
    );
    deepEqual([logged.at(-1).accessKeys, logged.at(-1).anonymous], [1, true]);
  }
});

Deno.test("errors name the file, and a failed reload keeps the old keys", () => {
  using files = temporaryDirectory();
  const path = `${files.path}/access-keys`;
  const { open } = setUp(path);
  throws(open, (error) => {
    ok(error instanceof AccessKeysFileError);
    match(error.message, /^Cannot load the access keys file ".*\/access-keys": .*No such file/);
    return true;
  });
  writeAccessKeys(path, { alice: "read:*" });
  const { authenticator, reload } = open();
  Deno.writeTextFileSync(path, `alice ${testAccessKey("alice")} read:*\n`);
  throws(reload, (error) => error instanceof AccessKeysFileError && !error.message.includes("xxxx"));
  Deno.removeSync(path);
  throws(reload, AccessKeysFileError);
  equal(authenticator.authenticate(testAccessKey("alice")).subject, "alice");
  writeAccessKeys(path, { bob: "read:*" });
  reload();
  throws(() => authenticator.authenticate(testAccessKey("alice")), Refusal);
  equal(authenticator.authenticate(testAccessKey("bob")).subject, "bob");
});
