// Runs the recipes for `node --watch` and node-cron.
import { deepEqual, equal } from "node:assert/strict";
import { startDaemon, startDaemonProcess } from "../../../support/daemon/daemon.ts";
import { eventually } from "../../../support/eventually.ts";
import { createApplication, type Program, recipes, START_MS } from "./project.ts";

Deno.test("after a restart by node --watch, the new process gets the lock of the old one", async () => {
  await using daemon = await startDaemon();
  const main = (edit: number) => ({
    "main.js": `import { locks } from "./locks.js";
    console.log("edit ${edit}:", await locks.tryAcquire("report") ? "acquired" : "busy");`,
  });
  using app = await createApplication({ ...recipes("locks.js"), ...main(0) });
  await using watcher = app.start(["node", "--watch", "main.js"], { DISTRILOCK_SERVER: daemon.url });
  await watcher.printed(/edit 0: \w+\n/);
  app.write(main(1));
  await watcher.printed(/edit 1: \w+\n/);
  deepEqual([...new Set(watcher.output().match(/edit \d: \w+/g))], ["edit 0: acquired", "edit 1: acquired"]);
});

/**
 * The node-cron recipe, changed to run every second, to lock for 5 s, and to print the outcome of each
 * execution.
 */
const SCHEDULER = {
  "schedule.js": recipes("schedule.js")["schedule.js"]!.replace('"0 3 * * *"', '"* * * * * *"')
    .replace("distributed: true", "distributed: true, distributedLease: 5_000") + `
    const [task] = cron.getTasks().values();
    task.on("execution:skipped", ({ date, reason }) => console.log("execution", +date, reason));`,
  "lib/report.js": `export const sendReport = ({ date }) => console.log("execution", +date, "ran");`,
  "slow_clock.js": `const now = Date.now;
  globalThis.Date = class extends Date {
    static now = () => now() - 2_000;
    constructor(...args) {
      super(...args.length > 0 ? args : [Date.now()]);
    }
  };`,
};

/** Returns the outcomes that the schedulers have printed for each scheduled time. */
function outcomes(schedulers: readonly Program[]): string[][] {
  const lines = schedulers.flatMap(({ output }) => [...output().matchAll(/^execution (\d+) (\S+)\n/gm)]);
  return [...Map.groupBy(lines, ([, time]) => time).values()]
    .map((group) => group.map(([, , outcome]) => outcome!).sort());
}

Deno.test("node-cron runs each execution in one of three processes, although one clock is behind", async () => {
  await using daemon = await startDaemonProcess();
  using app = await createApplication(SCHEDULER);
  const start = (...flags: string[]) =>
    app.start(["node", ...flags, "schedule.js"], { DISTRILOCK_SERVER: daemon.url });
  await using first = start();
  await using second = start();
  await using late = start("--import=./slow_clock.js");
  const complete = () => outcomes([first, second, late]).filter(({ length }) => length === 3);
  await eventually("all processes report four executions", () => complete().length >= 4, 60_000);
  for (const each of complete()) deepEqual(each, ["not-elected", "not-elected", "ran"]);

  await eventually("the first locks have ended", () => complete().length >= 6, 60_000);
  const metrics = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/metrics`)).text();
  deepEqual(metrics.match(/^distrilock_losses_total\S* [1-9].*/gm), null);

  first.kill("SIGKILL");
  second.kill("SIGKILL");
  const runs = () => outcomes([late]).flat().filter((outcome) => outcome === "ran").length;
  const runsBefore = runs();
  await eventually("the last process takes over", () => runs() > runsBefore, START_MS);

  daemon.kill("SIGKILL");
  await late.printed(/^execution \d+ coordinator-error$/m);
  const repeated = outcomes([first, second, late]).filter((each) => each.at(-2) === "ran");
  equal(repeated.length, 0);
});
