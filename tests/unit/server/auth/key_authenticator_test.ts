import { deepEqual, equal, match, notEqual, ok, throws } from "node:assert/strict";
import {
  ACCESS_KEY_BYTES_MIN,
  accessKeyDigest,
  accessKeyFault,
  KeyAuthenticator,
  newAccessKey,
  parseAccessKeys,
} from "../../../../server/auth/access_keys.ts";
import { createLog } from "../../../../server/runtime/log.ts";

const [ALICE, BOB, WEAK] = [
  "alice-".padEnd(30, "a"),
  "bob-".padEnd(30, "b"),
  "w".repeat(ACCESS_KEY_BYTES_MIN - 1),
];

const INVALID_KEY = {
  error: {
    code: "UNAUTHENTICATED",
    message: "Authentication failed: the access key is unknown or has expired.",
  },
};

function line(subject: string, accessKey: string, ...rules: string[]): string {
  return `${subject} sha256:${accessKeyDigest(accessKey).toString("hex")} ${rules.join(" ")}`;
}

function setUp(...lines: string[]) {
  const clock = { ms: 0, now: () => clock.ms, wallMs: () => Date.UTC(2027, 0, 1) + clock.ms };
  let logged = "";
  const log = createLog({ level: "debug", clock, write: (text) => logged += text });
  const authenticator = new KeyAuthenticator(parseAccessKeys(lines.join("\n")), { clock, log });
  const access = (accessKey?: string) => authenticator.authenticate(accessKey);
  return { authenticator, clock, access, logged: () => logged };
}

Deno.test("KeyAuthenticator maps a key to its subject and permissions", () => {
  const { access } = setUp(line("alice", ALICE, "read:a*"), line("bob", BOB, "acquire:b*"));
  equal(access(ALICE).subject, "alice");
  equal(access(BOB).subject, "bob");
  deepEqual([access(ALICE).allows("read", "a1"), access(ALICE).allows("acquire", "b1")], [true, false]);
  deepEqual([access(BOB).allows("read", "a1"), access(BOB).allows("acquire", "b1")], [false, true]);
  deepEqual([access(BOB).allowsUnderPrefix("acquire", ""), access(BOB).allowsUnderPrefix("acquire", "a")], [
    true,
    false,
  ]);
});

Deno.test("[P-80] all invalid keys get the same error, and anonymous clients need an entry", () => {
  const { authenticator, clock } = setUp(line("alice", ALICE, "read:*", "expires:2027-01-02"));
  throws(() => authenticator.authenticate(BOB), INVALID_KEY);
  throws(() => authenticator.authenticate(""), INVALID_KEY);
  throws(() => authenticator.authenticate(ALICE.slice(1)), INVALID_KEY);
  throws(() => authenticator.authenticate(undefined), /Authentication required/);
  equal(authenticator.allowsAnonymous, false);
  clock.ms = 24 * 3_600_000;
  throws(() => authenticator.authenticate(ALICE), INVALID_KEY);
  const open = setUp("guests anonymous read:status/*");
  equal(open.authenticator.allowsAnonymous, true);
  equal(open.access().subject, "guests");
  equal(open.access().allows("read", "status/x"), true);
  throws(() => open.authenticator.authenticate(""), INVALID_KEY);
});

Deno.test("a short key is rejected even if its digest is in the file", () => {
  const { authenticator } = setUp(line("weak", WEAK, "read:*"));
  throws(() => authenticator.authenticate(WEAK), INVALID_KEY);
  match(accessKeyFault(WEAK) ?? "", /could be guessed/);
});

Deno.test("[P-84] a reload updates or revokes the permissions of authenticated clients", () => {
  const { authenticator, access } = setUp(line("alice", ALICE, "read:a*"), line("bob", BOB, "read:*"));
  const [alice, bob] = [access(ALICE), access(BOB)];
  authenticator.load(parseAccessKeys(line("alice", ALICE, "acquire:a*")));
  deepEqual([alice.allows("read", "a"), alice.allows("acquire", "a"), alice.ended], [false, true, undefined]);
  deepEqual([bob.allows("read", "a"), bob.allowsUnderPrefix("read", "")], [false, false]);
  match(bob.ended ?? "", /revoked/);
  // Reassigning a key to another subject revokes it for the original subject.
  authenticator.load(parseAccessKeys(line("carol", ALICE, "read:*")));
  match(alice.ended ?? "", /revoked/);
  equal(alice.allows("read", "a"), false);
});

Deno.test("[P-84] isReplaced reports whether a revoked key's subject has another valid key", () => {
  const { authenticator, access } = setUp(line("alice", ALICE, "read:*"));
  const alice = access(ALICE);
  authenticator.load(parseAccessKeys(line("alice", BOB, "read:*")));
  deepEqual([alice.ended === undefined, alice.isReplaced], [false, true]);
  authenticator.load(parseAccessKeys(line("bob", BOB, "read:*")));
  equal(alice.isReplaced, false);
});

Deno.test("[I-6] isReplaced does not scan every key", () => {
  const { authenticator, access, clock } = setUp(line("alice", ALICE, "read:*"));
  const alice = access(ALICE);
  const expired = Array.from(
    { length: 100 },
    (_, n) => line("alice", BOB + n, "read:*", "expires:2020-01-01"),
  );
  authenticator.load(parseAccessKeys(expired.toSpliced(50, 0, line("alice", BOB, "read:*")).join("\n")));
  let clockReads = 0;
  clock.wallMs = () => Date.UTC(2027, 0, 1) + clockReads++;
  deepEqual([alice.isReplaced, clockReads], [true, 1]);
});

Deno.test("[P-84] KeyAuthenticator reports and enforces the next key expiry", () => {
  const { authenticator, clock, access } = setUp(
    line("alice", ALICE, "read:*", "expires:2027-01-03"),
    line("bob", BOB, "read:*", "expires:2027-01-02"),
  );
  const [alice, bob] = [access(ALICE), access(BOB)];
  equal(authenticator.nextExpiryWallMs, Date.UTC(2027, 0, 2));
  clock.ms = 24 * 3_600_000;
  deepEqual([alice.ended, bob.allows("read", "a")], [undefined, false]);
  notEqual(bob.ended, undefined);
  equal(authenticator.nextExpiryWallMs, Date.UTC(2027, 0, 3));
  clock.ms *= 2;
  equal(
    authenticator.nextExpiryWallMs,
    Number.MAX_VALUE,
    "expiry is still checked, in case the clock is set back",
  );
  clock.ms = 0;
  equal(authenticator.nextExpiryWallMs, Date.UTC(2027, 0, 2));
  equal(setUp(line("alice", ALICE, "read:*")).authenticator.nextExpiryWallMs, Infinity);
});

Deno.test("failures are logged once per second, with the address but not the key", () => {
  const { authenticator, clock, logged } = setUp(line("alice", ALICE, "read:*"));
  for (let count = 0; count < 5; count++) {
    throws(() => authenticator.authenticate(BOB, "192.0.2.7"), INVALID_KEY);
  }
  clock.ms = 1_000;
  throws(() => authenticator.authenticate(BOB, "192.0.2.8"), INVALID_KEY);
  authenticator.authenticate(ALICE, "192.0.2.9");
  const lines = logged().trimEnd().split("\n").map((text) => JSON.parse(text));
  deepEqual(lines.map(({ event, peer, count }) => [event, peer, count]), [
    ["access.refused", "192.0.2.7", 1],
    ["access.refused", "192.0.2.8", 5],
  ]);
  ok(![ALICE, BOB].some((accessKey) => logged().includes(accessKey)));
});

Deno.test("generated keys are valid, unique and recognizable by their prefix", () => {
  const accessKeys = Array.from({ length: 100 }, newAccessKey);
  equal(new Set(accessKeys).size, 100);
  for (const accessKey of accessKeys) {
    match(accessKey, /^dlk_[A-Za-z0-9_-]{43}$/);
    equal(accessKeyFault(accessKey), undefined);
  }
});
