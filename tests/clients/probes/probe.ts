/**
 * Prints all that a program could log about each bad setting. See `../secrets_test.ts`.
 *
 * @module
 */
import { createClient } from "../../../client/mod.ts";

for (let index = 0; index < Deno.args.length; index += 3) {
  const [server = "", variable = "", value = ""] = Deno.args.slice(index);
  Deno.env.set("DISTRILOCK_SERVER", server);
  Deno.env.set(variable, value);
  try {
    await using client = createClient();
    await client.acquire("a", { wait: 0 });
  } catch (error) {
    console.log(Deno.inspect(error, { depth: 20, showHidden: true, strAbbreviateSize: Infinity }));
  }
  Deno.env.delete(variable);
  console.log("\f");
}
