// Runs the shell recipes of the CLI reference from its own text, with failures, signals and rivals.
import { equal, ok } from "node:assert/strict";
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
