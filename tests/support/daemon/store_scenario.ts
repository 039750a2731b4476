/**
 * Runs `lock_scenario.ts` scenarios against stores. Each command's effects are sorted before comparison.
 * Additional syntax:
 *
 * ```text
 * c break x of a1 why  -> broke a1, !a1 broken why   the lock of x that a1 holds
 * a set 1 text         -> =a1 set
 * b 1 EX               -> +b1 "text"             a value that a grant found; "text"? when it is not valid
 * ```
 *
 * @module
 */
import { deepEqual, ok } from "node:assert/strict";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Effect, SessionId } from "../../../server/lock/commands.ts";
import { formatEffect, optionValue, parseAcquire } from "../model/lock_scenario.ts";
import type { StoreHarness } from "./store_harness.ts";

export async function runStoreScenario(harness: StoreHarness, scenario: string): Promise<void> {
  const lines = scenario.split("\n").map((line) => line.replace(/#.*/, "").trim()).filter(Boolean);
  const tokens = new Map<string, number>();
  for (const line of lines) {
    const [command = "", expected = ""] = line.split("->").map((part) => part.trim());
    harness.effects = [];
    await execute(harness, command.split(/\s+/), tokens);
    await harness.settle();
    for (const effect of harness.effects) {
      if (effect.type === "granted") tokens.set(`${effect.session}${effect.request}`, effect.fenced[0].token);
      if (effect.type === "converted") tokens.set(`${effect.session}${effect.lock}`, effect.token);
    }
    const formatted = harness.effects.map(formatStoreEffect).sort();
    harness.effects = [];
    deepEqual(formatted, expected.split(", ").filter(Boolean).sort(), line);
  }
}

async function execute(harness: StoreHarness, args: string[], tokens: Map<string, number>): Promise<void> {
  const [who = "", verb = "", ...rest] = args;
  if (who === "at") return await harness.at(Number(verb));
  const session = who as SessionId;
  const store = harness.storeOf(who);
  const now = harness.nowMs;
  const number = Number(rest[0]);
  const request = Number(optionValue(rest, "as") ?? number);
  switch (verb) {
    case "off":
      return store.table.release({ session, request, lock: number }, now);
    case "end":
      store.table.endSession(session, now);
      return harness.forget(who);
    case "cancel":
      return store.table.cancel(session, 99, number, now);
    case "conv": {
      const waitMs = Number(optionValue(rest, "wait") ?? Infinity);
      return store.table.convert({ session, request, lock: number, mode: rest[1] as Mode, waitMs }, now);
    }
    case "renew":
      return store.table.renew(
        { session, request, lock: number, ttlMs: Number(optionValue(rest, "ttl")) },
        now,
      );
    case "set":
      return store.table.setValue({ session, request, lock: number, value: rest[1] ?? "" });
    case "verify":
      return store.verify({ session, request, lock: number });
    case "break": {
      const [name = "", , holder = "", reason = ""] = rest;
      const token = tokens.get(holder);
      ok(token !== undefined, `${holder} holds something`);
      return store.break({ session, request: 0, name, token, reason }, now);
    }
    default:
      return store.table.acquire({
        session,
        request: Number(verb),
        mode: rest[0] as Mode,
        ...parseAcquire(rest.slice(1)),
      }, now);
  }
}

function formatStoreEffect(effect: Effect): string {
  const { session } = effect;
  switch (effect.type) {
    case "granted":
    case "converted": {
      const { value } = effect.type === "granted" ? effect.fenced[0] : effect;
      const plain = effect.type === "granted" ? `+${session}${effect.request}` : formatEffect(effect);
      return value ? `${plain} "${value.text}"${value.valid ? "" : "?"}` : plain;
    }
    case "refused":
      return effect.cycle ? `-${session}${effect.request} DEADLOCK` : formatEffect(effect);
    case "renewed":
      return `^${session}${effect.lock}`;
    case "cancelled":
      return `was ${effect.was}`;
    case "value-set":
      return `=${session}${effect.lock} set`;
    case "verified":
      return `ok ${session}${effect.lock}`;
    case "described":
    case "listed":
    case "explained":
      return effect.type;
    default:
      return formatEffect(effect);
  }
}
