import { deepEqual, equal, ok } from "node:assert/strict";
import { alignSlotTokens } from "../../../support/slot_tokens.ts";
import { StoreFixture } from "../../../support/store_fixture.ts";

Deno.test("[P-44] [P-104] a lock whose slots have the same token is broken once", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  alignSlotTokens(fixture.directory, "api", 2, daemon.grant(1, "EX"));
  const grant = daemon.acquire(2, "EX", { name: "api", params: { slots: 2, take: 2 } });
  ok(grant?.type === "granted");
  const { session, fenced: [{ token }, secondSlot] } = grant;
  equal(secondSlot?.token, token);

  daemon.effects.length = 0;
  daemon.store.break({ session, request: 3, name: "api", token, reason: "test" }, fixture.nowMs);
  const [response, ...losses] = daemon.effects;
  ok(response?.type === "broken");
  equal(response.parties.length, 1);
  deepEqual(losses.map(({ type }) => type), ["lost"]);
});
