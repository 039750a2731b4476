import { deepEqual, equal, throws } from "node:assert/strict";
import { AccessKeysFileError, openAccessKeys } from "../../../../server/auth/access_keys.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { createLog } from "../../../../server/runtime/log.ts";
import { Refusal } from "../../../../server/runtime/refusal.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { testAccessKey, writeAccessKeys } from "../../../support/daemon/access_keys.ts";

/** Opens an access keys file, and returns it with the records that were logged. */
function open(path: string) {
  const logged: Record<string, unknown>[] = [];
  const log = createLog({
    level: "info",
    clock: SYSTEM_CLOCK,
    write: (line) => logged.push(JSON.parse(line)),
  });
  const { authenticator, reload } = openAccessKeys(path, { clock: SYSTEM_CLOCK, log });
  const authenticate = (subject: string) => authenticator.authenticate(testAccessKey(subject));
  return { authenticate, reload, logged };
}

Deno.test("loading the file logs the key count and warns about loose file permissions", () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/access-keys`;
  writeAccessKeys(path, { alice: "read:*", anonymous: "read:status/*" });
  const eventsWithMode = (mode: number) => {
    Deno.chmodSync(path, mode);
    const { authenticate, logged } = open(path);
    equal(authenticate("alice").subject, "alice");
    equal(logged.at(-1)?.accessKeys, 1);
    equal(logged.at(-1)?.anonymous, true);
    return logged.map(({ event }) => event);
  };

  deepEqual(eventsWithMode(0o600), ["access_keys.loaded"]);
  deepEqual(eventsWithMode(0o640), ["access_keys.loaded"]);
  deepEqual(eventsWithMode(0o644), ["access_keys.exposed", "access_keys.loaded"]);
  deepEqual(eventsWithMode(0o660), ["access_keys.exposed", "access_keys.loaded"]);
  deepEqual(eventsWithMode(0o602), ["access_keys.exposed", "access_keys.loaded"]);
});

Deno.test("the error for a missing file names the file", () => {
  using directory = temporaryDirectory();
  throws(() => open(`${directory.path}/access-keys`), {
    name: "AccessKeysFileError",
    message: /^Cannot load the access keys file ".*\/access-keys": .*No such file/,
  });
});

Deno.test("a failed reload keeps the old keys, and its error does not quote a key", () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/access-keys`;
  writeAccessKeys(path, { alice: "read:*" });
  const { authenticate, reload } = open(path);

  Deno.writeTextFileSync(path, `alice ${testAccessKey("alice")} read:*\n`);
  throws(reload, (error) => error instanceof AccessKeysFileError && !error.message.includes("xxxx"));
  Deno.removeSync(path);
  throws(reload, AccessKeysFileError);
  equal(authenticate("alice").subject, "alice");

  writeAccessKeys(path, { bob: "read:*" });
  reload();
  throws(() => authenticate("alice"), Refusal);
  equal(authenticate("bob").subject, "bob");
});
