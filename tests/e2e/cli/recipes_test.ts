// Runs the shell recipes of the CLI reference and the guides from their own text, with failures, signals and
// rivals.
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { existsSync } from "node:fs";
import { connect } from "../../../client/mod.ts";
import { commandArgv, runCommand, startProcess } from "../../support/daemon/command.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { commandsOf } from "../../support/guides.ts";

const LONG_MS = 30_000;

/** A daemon, a rival client, and a working directory with `distrilock` on the PATH. */
async function setUp() {
  await using stack = new AsyncDisposableStack();
  const { path } = stack.use(temporaryDirectory());
  const { url } = stack.use(await startDaemon());
  const rival = stack.use(await connect(url));
  const write = (name: string, text: string) =>
    Deno.writeTextFileSync(`${path}/${name}`, text, { mode: 0o755 });
  write("distrilock", `#!/bin/sh\nexec '${commandArgv([]).join("' '")}' "$@"\n`);
  const start = (argv: readonly string[], more: Readonly<Record<string, string>> = {}) => {
    const environment = { PATH: `${path}:${Deno.env.get("PATH")}`, DISTRILOCK_SERVER: url, ...more };
    return startProcess(argv, { before: ["env", "--default-signal", `--chdir=${path}`], environment });
  };
  const resources = stack.move();
  return { path, url, rival, write, start, [Symbol.asyncDispose]: () => resources.disposeAsync() };
}

/** Needs a second to clean up after a signal. */
const WORK = `#!/bin/sh
trap 'sleep 1; touch stopped; exit 1' TERM INT
echo started
for tick in $(seq 20); do sleep 0.1; done
touch stopped`;

/** Ctrl-C signals the whole process group. */
const ENDINGS = { "SIGTERM": ["SIGTERM", 1], "Ctrl-C": ["SIGINT", -1], "a failure": undefined } as const;

for (const shell of ["bash", "dash"]) {
  for (const [ending, signal] of Object.entries(ENDINGS)) {
    Deno.test(`a ${shell} script that ends with ${ending} holds its lock exactly until its work has stopped`, async () => {
      await using fixture = await setUp();
      const [recipe] = commandsOf("reference/cli", "Hold a lock until a script exits");
      fixture.write("work", WORK);
      fixture.write("script", `${recipe}\necho "\${BASH:+bash} $1"\n./work\nexit 3\n`);
      await using script = fixture.start([shell, "script", "two words"]);
      await eventually("the work has started", () => script.output.includes("started"), LONG_MS);
      equal(script.output, `${shell === "bash" ? "bash" : ""} two words\nstarted\n`);
      const granted = fixture.rival.acquire("deploy");
      if (signal) Deno.kill(signal[1] * script.pid, signal[0]);
      await within("the rival gets the lock", granted, 10_000);
      ok(existsSync(`${fixture.path}/stopped`), "the work stopped before the rival's grant");
      if (!signal) equal((await script.status).code, 3);
    });
  }
}

Deno.test("[P-153] a shell worker keeps the lease for its retry, and a stalled attempt cannot release it", async () => {
  await using fixture = await setUp();
  const { path, url, rival } = fixture;
  const [recipe = ""] = commandsOf("reference/cli", "distrilock renew");
  fixture.write("export.sh", '#!/bin/sh\necho "$2"; read code; exit "$code"');
  equal((await runCommand(url, ["acquire", "job", "--ttl=5m", "--key-file", `${path}/job.key`])).code, 0);
  await using workers = new AsyncDisposableStack();
  let lastToken = 0;
  const deliver = async (delivery: number) => {
    const worker = workers.use(fixture.start(["sh", "-c", recipe], { DELIVERY: `${delivery}` }));
    await eventually("the work has started", () => worker.output !== "", LONG_MS);
    ok(Number(worker.output) > lastToken);
    lastToken = Number(worker.output);
    return worker;
  };
  const finish = async (worker: Awaited<ReturnType<typeof deliver>>, code: number) => {
    await worker.feed(`${code}\n`);
    return (await worker.status).code;
  };
  equal(await finish(await deliver(1), 3), 3);
  const terminated = await deliver(2);
  Deno.kill(-terminated.pid, "SIGTERM");
  await terminated.status;
  const [stalled, latest] = [await deliver(3), await deliver(4)];
  equal(await finish(stalled, 0), 76);
  equal(await rival.tryAcquire("job"), null);
  equal(await finish(latest, 0), 0);
  ok(await rival.tryAcquire("job"));
});

/** Logs its build, fails with FAIL, and keeps running while the file that HOLD names exists. */
const DEPLOY = `#!/bin/sh
echo "$BUILD" >>deployed
while [ -e "\${HOLD:-}" ]; do sleep 0.1; done
[ -z "\${FAIL:-}" ]`;

Deno.test("the deployment recipe never deploys an older build", async () => {
  await using scene = await setUp();
  const { path, rival, write } = scene;
  write("deploy.sh", DEPLOY);
  write("deployed", "");
  const [initialize = "", recipe = ""] = commandsOf("guides/deployments", "Deploying from CI");
  const run = async (script: string, variables = {}) => {
    await using shell = scene.start(["sh", "-c", script], variables);
    return (await within(script, shell.status, LONG_MS)).code;
  };
  const deploy = (build: number | string, more = {}) => run(recipe, { BUILD: `${build}`, ...more });
  const deployed = () => Deno.readTextFileSync(`${path}/deployed`).trim().replaceAll("\n", " ");
  const untilWaiting = (count: number) =>
    eventually("a build waits", async () => (await rival.who("deploy")).waitingCount === count, LONG_MS);
  equal(await deploy(1), 1, "there is no value yet");
  equal(await run(initialize), 0);

  write("slow", "");
  const builds = [deploy(1, { HOLD: "slow" })];
  await eventually("build 1 deploys", () => deployed() === "1", LONG_MS);
  for (const build of [3, 2]) await untilWaiting(builds.push(deploy(build)) - 1);
  Deno.removeSync(`${path}/slow`);
  deepEqual(await Promise.all(builds), [0, 0, 0]);
  equal(await deploy(2), 0);
  equal(deployed(), "1 3");

  deepEqual([await deploy(10, { FAIL: "yes" }), await deploy(9), await deploy(10)], [1, 0, 0]);
  for (const build of ["", "1a2b3c"]) ok(await deploy(build) !== 0, build);
  const writer = await rival.acquire("deploy/build");
  await writer.setValue("0");
  await rival.break("deploy/build", { token: writer.token, reason: "invalidates the value" });
  equal(await deploy(11), 76);
  equal(deployed(), "1 3 10 10");
});

Deno.test("maintenance waits for a semaphore's holders, keeps later ones waiting, and may fail", async () => {
  await using scene = await setUp();
  const { path, rival, write } = scene;
  write("maintenance.sh", "#!/bin/sh\ntouch begun; until [ -e end ]; do sleep 0.1; done; exit 3");
  const worker = await rival.acquire("api", { slots: 5 });
  await rejects(rival.acquire("api"), /To close a semaphore, take all of its slots/);
  const [recipe = ""] = commandsOf("guides/limits", "Close it for maintenance");
  await using maintenance = scene.start(["sh", "-c", recipe]);
  await eventually("it waits", async () => (await rival.who("api")).waitingCount > 0, LONG_MS);
  let hasStarted = false;
  const later = rival.acquire("api", { slots: 5 }).then(() => hasStarted = true);
  await rival.who("api");
  equal(existsSync(`${path}/begun`), false);

  await worker.release();
  await eventually("it runs", () => existsSync(`${path}/begun`), LONG_MS);
  equal(hasStarted, false);
  write("end", "");
  equal((await maintenance.status).code, 3);
  await within("the worker starts", later);
});

Deno.test("the rate limit counts calls that fail or are killed", async () => {
  await using scene = await setUp();
  const { rival, write } = scene;
  const [text = ""] = commandsOf("guides/limits", "Limit calls per minute");
  const recipe = text.replace("--slots 20", "--slots 2 --grace 1s").replace("1m", "8s");
  const startMs = performance.now();
  for (const ending of ["exit 1", "kill -KILL $PPID"]) {
    write("call.sh", `#!/bin/sh\n${ending}`);
    await using call = scene.start(["sh", "-c", `exec ${recipe}`]);
    equal((await call.status).success, false);
  }
  await rival.acquire("partner-api", { slots: 2, wait: LONG_MS });
  ok(performance.now() - startMs >= 8_000);
  await rival.acquire("partner-api", { slots: 2, wait: LONG_MS });
});

Deno.test("lead --priority makes a host the next leader", async () => {
  await using scene = await setUp();
  const { rival } = scene;
  const leader = await rival.acquire("scheduler");
  const ordinary = rival.acquire("scheduler");
  const [recipe = ""] = commandsOf("guides/leader-election", "Prefer a host");
  await using preferred = scene.start([
    "sh",
    "-c",
    `exec ${recipe.replace(/\S+$/, "sh -c 'echo leading; kill $PPID'")}`,
  ]);
  await eventually("both wait", async () => (await rival.who("scheduler")).waitingCount === 2, LONG_MS);
  await leader.release();
  await within("the ordinary candidate follows", ordinary, LONG_MS);
  await within("the preferred host has led and exited", preferred.status);
  equal(preferred.output, "leading\n");
});

Deno.test("the commands for an incident lower, pause and clear a limit", async () => {
  await using scene = await setUp();
  const [recipe = ""] = commandsOf("guides/limits", "During an incident");
  const limits = [];
  for (const line of recipe.split("\n").filter(Boolean)) {
    await using command = scene.start(["sh", "-c", line]);
    equal((await command.status).code, 0);
    limits.push((await scene.rival.who("api")).limit);
  }
  deepEqual(limits, [3, 0, undefined]);
});
