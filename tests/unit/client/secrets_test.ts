import { deepEqual, equal, ok } from "node:assert/strict";
import { createHash } from "node:crypto";
import { isPlainPath, maskCredentials } from "../../../client/protocol/secrets.ts";
import paths from "../../conformance/vectors/paths.json" with { type: "json" };

Deno.test("isPlainPath accepts paths, and refuses what can be a secret", () => {
  deepEqual(paths.plain.filter((value) => !isPlainPath(value)), []);
  deepEqual(paths.secret.filter(isPlainPath), []);
});

Deno.test("isPlainPath refuses random secrets in every encoding, even with a leading slash", () => {
  for (let seed = 0; seed < 2_000; seed++) {
    const bytes = createHash("sha256").update(`${seed}`).digest().subarray(0, 24);
    const base64 = bytes.toString("base64");
    const secrets = [bytes.toString("hex"), bytes.toString("base64url"), base64, `/${base64.slice(1)}`];
    deepEqual(secrets.filter(isPlainPath), []);
  }
});

Deno.test("maskCredentials masks passwords, tokens and secret parameters in every URL", () => {
  const cases = {
    "Error('postgres://billing:pw@db:5432/app')": "Error('postgres://billing:***@db:5432/app')",
    "redis://:pw@a,redis://:pw@b": "redis://:***@a,redis://:***@b",
    "https://t0ken@host:8443/repo.git": "https://***@host:8443/repo.git",
    "amqp://app:p@ss/w?r#d@host/ failed": "amqp://app:***@host/ failed",
    "amqp://app:/pw@[::1]:5672": "amqp://app:***@[::1]:5672",
    "http://h/?lockname=a&auth=k&Token=t#x": "http://h/?lockname=a&auth=***&Token=***#x",
    "jdbc:sqlserver://h;user=a;password=pw;x=1": "jdbc:sqlserver://h;user=a;password=***;x=1",
    "https://h/?next=https://a:pw@b/?X-Amz-Signature=s":
      "https://h/?next=https://a:***@b/?X-Amz-Signature=***",
    '{"url":"wss://h/?api_key=k","to":"a@b"}': '{"url":"wss://h/?api_key=***","to":"a@b"}',
  };
  for (const [text, masked] of Object.entries(cases)) {
    equal(maskCredentials(text), masked);
    equal(maskCredentials(masked), masked);
  }
});

Deno.test("maskCredentials leaves text without credentials alone", () => {
  const text = "ann@example.com: http://localhost:4873/@scope/a?page=2 https://[::1]/a@b file:///a:1@b key=1";
  equal(maskCredentials(text), text);
});

Deno.test("maskCredentials takes linear time", () => {
  for (const piece of ["a", "://", ":", "@", "?", "?a", "&key=", "1", ":1", "pass"]) {
    const startMs = performance.now();
    maskCredentials(`x://h?${piece.repeat(200_000)}=`);
    // Quadratic time would be minutes.
    ok(performance.now() - startMs < 5_000, piece);
  }
});
