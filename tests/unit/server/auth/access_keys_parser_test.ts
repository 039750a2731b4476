import { deepEqual, equal, ok, throws } from "node:assert/strict";
import fc from "fast-check";
import { AccessKeysFileError, parseAccessKeys } from "../../../../server/auth/access_keys.ts";

const [A, B] = ["a".repeat(64), "B0".repeat(32)];

Deno.test("parseAccessKeys handles comments, whitespace, CRLF and expiry dates", () => {
  const text = `# who\n\n  billing\tsha256:${A}  read:x* acquire:y   expires:2027-07-01 # till then\r\n` +
    `ops sha256:${B} admin:*\nguests anonymous read:*`;
  const entries = parseAccessKeys(text);
  deepEqual(entries.map(({ subject }) => subject), ["billing", "ops", "guests"]);
  deepEqual(entries.map(({ digest }) => digest?.toString("hex")), [A, B.toLowerCase(), undefined]);
  deepEqual(entries.map(({ expiresWallMs }) => expiresWallMs), [Date.UTC(2027, 6, 1), Infinity, Infinity]);
  deepEqual(entries[0]?.rules.map(({ permission, pattern, whole }) => [permission, pattern, whole]), [
    ["read", "x", false],
    ["acquire", "y", true],
  ]);
  deepEqual(parseAccessKeys(""), []);
  equal(
    parseAccessKeys(`a sha256:${A} read:* expires:2027-07-01T12:30Z`)[0]?.expiresWallMs,
    Date.UTC(2027, 6, 1, 12, 30),
  );
});

Deno.test("a subject may have several keys, but a key has only one subject", () => {
  equal(parseAccessKeys(`a sha256:${A} read:*\na sha256:${B} read:*`).length, 2);
  throws(
    () => parseAccessKeys(`a sha256:${A} read:*\n\nb sha256:${A} read:*`),
    /^AccessKeysFileError: line 3: .*line 1\.$/,
  );
  throws(() => parseAccessKeys("a anonymous read:*\nb anonymous read:*"), /line 2: .*line 1/);
});

Deno.test("a parse error gives the line number but not the line's content", () => {
  const secret = "dlk_0123456789012345678901234567890123456789";
  for (
    const line of [
      secret,
      `billing ${secret} read:*`,
      `billing sha256:${secret} read:*`,
      `billing sha256:${A}0 read:*`,
      `billing SHA256:${A} read:*`,
      `billing sha256:${A}`,
      `billing sha256:${A} ${secret}`,
      `billing sha256:${A} read:* expires:${secret}`,
      `billing sha256:${A} read:* expires:2027-13-01`,
      `billing sha256:${A} read:* expires:2027-02-30T99:00Z`,
      `billing sha256:${A} read:* expires:2027-07-01 expires:2027-07-02`,
      `${"b".repeat(65)} sha256:${A} read:*`,
      `bill:ing sha256:${A} read:*`,
    ]
  ) {
    throws(() => parseAccessKeys(`# first\n${line}`), (error) => {
      ok(error instanceof AccessKeysFileError, line);
      ok(error.message.startsWith("line 2: "), error.message);
      ok(
        !error.message.includes(secret.slice(0, 12)) || line.includes(` ${secret}`) === false,
        error.message,
      );
      return true;
    });
  }
});

Deno.test("arbitrary input either parses or throws AccessKeysFileError", () => {
  const word = fc.oneof(
    fc.string(),
    fc.constantFrom("a", `sha256:${A}`, "anonymous", "read:*", "!read:a*", "expires:2027-01-01", "#"),
  );
  const text = fc.array(fc.array(word, { maxLength: 5 }).map((words) => words.join(" "))).map((lines) =>
    lines.join("\n")
  );
  fc.assert(fc.property(text, (text) => {
    try {
      for (const { rules } of parseAccessKeys(text)) ok(rules.length > 0);
    } catch (error) {
      ok(error instanceof AccessKeysFileError);
    }
  }));
});
