// A fleet of workers on two servers, under a limit that changes, through a failover.
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, pause, within } from "../../support/eventually.ts";
import { startOnPostgres } from "../../support/postgres/daemons.ts";
import { NO_POSTGRES, PostgresServer } from "../../support/postgres/server.ts";

const TASKS = 1_000;
const SLOTS = 50;
/** The active server is killed while the limit is 0. */
const LIMITS = [8, 2, 30, 5, 0, 12, 1, 40, 3, 20];

for (const store of ["directory", "postgres"]) {
  Deno.test({
    name: `[I-27] [I-16] [P-207] 1,000 queued tasks respect ten changes of a limit and a failover (${store})`,
    ignore: store === "postgres" && NO_POSTGRES !== undefined,
    async fn() {
      using directory = temporaryDirectory();
      await using database = store === "postgres" ? await PostgresServer.create() : undefined;
      const start = () =>
        database ? startOnPostgres(database.url) : startDaemonProcess({ directory: directory.path });
      await using active = await start();
      await using standby = await start();
      await using stack = new AsyncDisposableStack();
      const urls = [active.url, standby.url];
      const operator = stack.use(await connect(urls));
      const workers = await Promise.all(
        Array.from(
          { length: 10 },
          async (_, index) => stack.use(await connect(index % 2 ? urls : urls.toReversed())),
        ),
      );

      await operator.setLimit("api", 0);
      /** The grants in the order of their tokens, each with the slots that its worker has seen in use. */
      const grants: { task: number; token: number; running: number }[] = [];
      const running = new Set<number>();
      const tasks: Promise<void>[] = [];
      for (let task = 0; task < TASKS; task++) {
        const worker = workers[task % workers.length]!;
        tasks.push(worker.request("api", { slots: SLOTS }, async ({ slot, token, signal }) => {
          ok(!running.has(slot!), "a slot has one holder");
          grants.push({ task, token, running: running.add(slot!).size });
          await pause(20 + task % 40);
          running.delete(slot!);
          signal.throwIfAborted();
        }));
        // The response shows that the task is queued, so the queue's order is known.
        await worker.who("other");
      }
      equal((await operator.who("api")).waitingCount, TASKS);

      /** For each limit, a token that is below those of all grants under the next one. */
      const periods: { limit: number; from: number; to: number }[] = [];
      const nextToken = () => operator.request("clock", ({ token }) => token);
      for (const limit of LIMITS) {
        const before = await nextToken();
        if (periods.length > 0) periods.at(-1)!.to = before;
        await operator.setLimit("api", limit);
        periods.push({ limit, from: await nextToken(), to: Infinity });
        if (limit === 0) {
          active.kill("SIGKILL");
          await eventually(
            "the standby serves",
            () => operator.who("api").then(() => true, () => false),
            40_000,
          );
          equal((await operator.who("api")).limit, 0);
          await pause(1_500);
        }
        const startedCount = grants.length;
        if (limit > 0) {
          await eventually("the pool moves", () => grants.length >= startedCount + 3 * limit + 10, 30_000);
        }
      }
      await within("all tasks finish", Promise.all(tasks), 60_000);

      grants.sort((one, other) => one.token - other.token);
      deepEqual(grants.map(({ task }) => task), Array.from({ length: TASKS }, (_, task) => task));
      for (const { limit, from, to } of periods) {
        const counts = grants.filter(({ token }) => token > from && token < to).map(({ running }) => running);
        const most = Math.max(0, ...counts);
        ok(most <= limit, `${most} ran under a limit of ${limit}`);
        ok(most >= limit / 2, `only ${most} ran under a limit of ${limit}`);
      }
    },
  });
}
