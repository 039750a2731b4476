import { equal } from "node:assert/strict";
import { type StoredValue, Values } from "../../../../server/store/values.ts";

const LONG = "x".repeat(1_000);

/** Returns values of which one account can store six, and Ana has. */
function filledByAna(rows = new Map<string, StoredValue>()): Values {
  const values = new Values(rows, { dataBytesMax: 9_000 });
  for (let index = 0; index < 6; index++) values.set(`doc/${index}`, LONG, "ana");
  return values;
}

Deno.test("[P-146] an account at its quota leaves room for others", () => {
  const values = filledByAna();

  equal(values.set("more", LONG, "ana")?.code, "LIMIT");
  equal(values.set("more", LONG, "bob"), undefined);
});

Deno.test("[P-146] overwriting a value does not move it to another account", () => {
  const rows = new Map<string, StoredValue>();
  const values = filledByAna(rows);

  equal(values.set("doc/0", LONG, "bob"), undefined);

  equal(rows.get("doc/0")?.account, "ana");
});

Deno.test("[P-146] a value counts for the account that has made it longer", () => {
  const rows = new Map<string, StoredValue>();
  const values = filledByAna(rows);

  equal(values.set("doc/0", `${LONG}x`, "bob"), undefined);

  equal(rows.get("doc/0")?.account, "bob");
});

Deno.test("[P-146] a value counts with the size that it has in the journal", () => {
  const values = new Values(new Map(), { dataBytesMax: 9_000 });
  const controlCharacters = "\u0001".repeat(1_000);

  equal(values.set("a", controlCharacters, "ana"), undefined);
  equal(values.set("b", controlCharacters, "ana")?.code, "LIMIT");
});
