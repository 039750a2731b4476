import { equal } from "node:assert/strict";
import { fencedGet, fencedSet } from "../../../../examples/fencing/redis.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { FENCING_CASES } from "../../../support/fencing/fencing_cases.ts";
import { guideSnippets, runSnippet } from "../../../support/fencing/guide.ts";
import { LOST_UPDATE_CASES } from "../../../support/fencing/lost_update_cases.ts";
import { requiringProgram } from "../../../support/fencing/program.ts";
import { REDIS_SERVER, startRedis } from "../../../support/fencing/redis_server.ts";

for (const { title, run } of FENCING_CASES) {
  Deno.test({
    ...requiringProgram(REDIS_SERVER, `[I-3] fencedSet in Redis: ${title}`, "redis-server"),
    async fn() {
      using directory = temporaryDirectory();
      await using server = await startRedis(directory.path);
      await run(async () => {
        const client = await server.connect();
        return {
          write: (value, token) => fencedSet(client, "report", { value, token }),
          read: async () => await client.hGet("report", "value") ?? undefined,
        };
      });
    },
  });
}

Deno.test({
  ...requiringProgram(REDIS_SERVER, "[I-3] fencedSet stores the token unchanged", "redis-server"),
  async fn() {
    using directory = temporaryDirectory();
    await using server = await startRedis(directory.path);
    const client = await server.connect();
    await fencedSet(client, "report", { value: "x", token: Number.MAX_SAFE_INTEGER });
    equal(await client.hGet("report", "token"), "9007199254740991");
  },
});

for (const { title, initial, run } of LOST_UPDATE_CASES) {
  Deno.test({
    ...requiringProgram(REDIS_SERVER, `[I-3] the guide's Redis recipe ${title}`, "redis-server"),
    async fn() {
      using directory = temporaryDirectory();
      await using server = await startRedis(directory.path);
      const redis = await server.connect();
      if (initial !== undefined) await redis.hSet("invoice:42", "value", initial);
      const [snippet] = guideSnippets("Redis and Valkey", "ts");
      await run({
        update: (lock, recalculate) =>
          runSnippet(snippet!, { fencedGet, fencedSet, redis, lock, recalculate }),
        read: async () => await redis.hGet("invoice:42", "value") ?? undefined,
      });
    },
  });
}

Deno.test({
  ...requiringProgram(
    REDIS_SERVER,
    "fencedGet distinguishes a missing value from an empty one",
    "redis-server",
  ),
  async fn() {
    using directory = temporaryDirectory();
    await using server = await startRedis(directory.path);
    const client = await server.connect();
    equal(await fencedGet(client, "report", { token: 1 }), undefined);
    await fencedSet(client, "report", { value: "", token: 1 });
    equal(await fencedGet(client, "report", { token: 2 }), "");
  },
});
