import { equal, match, throws } from "node:assert/strict";
import { UsageError } from "../../../../client/cli/command.ts";
import { accessKeyLine, checkAccessKeys } from "../../../../server/cli/access_key.ts";
import { accessKeyDigest } from "../../../../server/auth/access_keys.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";

const ACCESS_KEY = "an access key of somebody else".replaceAll(" ", "-");

/** Runs `access-key check` on a file with the given content. */
function check(text: string): string {
  using directory = temporaryDirectory();
  const path = `${directory.path}/access-keys`;
  Deno.writeTextFileSync(path, text);
  return checkAccessKeys(path);
}

Deno.test("accessKeyLine produces a valid line that does not contain the key", () => {
  const line = accessKeyLine(ACCESS_KEY, ["billing", "read,acquire:invoice/*", "expires:2099-01-01"]);
  const digest = accessKeyDigest(ACCESS_KEY).toString("hex");
  equal(line, `billing sha256:${digest} read,acquire:invoice/* expires:2099-01-01\n`);
  equal(check(line), "billing: access key, until 2099-01-01T00:00:00.000Z\n");
  equal(check("x anonymous read:*"), "x: anonymous\n");
});

Deno.test("accessKeyLine and checkAccessKeys refuse weak access keys, bad lines and bad files", () => {
  const cases: [() => string, RegExp][] = [
    [() => accessKeyLine("hunter2", ["a", "read:*"]), /Invalid access key: .*guessed\.$/],
    [() => accessKeyLine(`${ACCESS_KEY} ${ACCESS_KEY}`, ["a", "read:*"]), /printable ASCII/],
    [() => accessKeyLine(ACCESS_KEY, ["a"]), /at least one rule/],
    [() => accessKeyLine(ACCESS_KEY, []), /subject/],
    [() => accessKeyLine(ACCESS_KEY, ["a", "read:a b"]), /invalid rule/],
    [() => checkAccessKeys(undefined), /Missing argument: the access keys file/],
    [() => check("x"), /access-keys": line 1/],
  ];
  for (const [run, message] of cases) {
    throws(run, (error) => {
      equal(error instanceof UsageError, true);
      match((error as Error).message, message);
      equal((error as Error).message.includes("hunter2"), false);
      return true;
    });
  }
});
