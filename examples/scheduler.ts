/**
 * Leader election among three schedulers. The leader starts jobs until it is killed, then a standby takes
 * over. Requires a daemon on localhost or at `DISTRILOCK_SERVER`:
 *
 *     deno run -A examples/scheduler.ts
 *
 * @module
 */
import { connect } from "../mod.ts";

const SERVER = Deno.env.get("DISTRILOCK_SERVER") ?? "distrilock://127.0.0.1:13123";
/** Time between two jobs, in milliseconds. */
const JOB_MS = 200;

/** Runs one candidate. In production, each candidate runs on a separate host. */
async function schedule(name: string): Promise<void> {
  await using client = await connect(SERVER, { name });
  await client.lead("scheduler", { value: `http://${name}.example:8080` }, async ({ signal, token }) => {
    for (let job = 1; !signal.aborted; job++) {
      // The worker that receives the job should reject tokens lower than the highest it has seen.
      console.log(`  ${name} starts job ${job} with token ${token}`);
      await new Promise((resolve) => setTimeout(resolve, JOB_MS));
    }
  });
}

/** Starts the candidates, watches leadership changes, and kills the first leader. */
async function demonstrate(): Promise<void> {
  const candidates = new Map(
    ["app1", "app2", "app3"].map((name) => {
      const args = ["run", "--quiet", "-A", import.meta.filename!, name];
      return [name, new Deno.Command(Deno.execPath(), { args }).spawn()];
    }),
  );
  await using client = await connect(SERVER, { name: "observer" });
  const leaders = new Set<string>();
  for await (const found of client.leader("scheduler")) {
    const { name = "" } = found?.client ?? {};
    console.log(found === null ? "nobody leads" : `${name} leads, at ${found.value}`);
    if (found === null) continue;
    leaders.add(name);
    await new Promise((resolve) => setTimeout(resolve, 3 * JOB_MS));
    if (leaders.size === 2) break;
    console.log(`${name} is killed`);
    candidates.get(name)?.kill("SIGKILL");
  }
  for (const candidate of candidates.values()) {
    try {
      candidate.kill("SIGKILL");
    } catch (error) {
      // The first leader has already exited.
      if (!(error instanceof TypeError)) throw error;
    }
    await candidate.status;
  }
}

const [name] = Deno.args;
await (name === undefined ? demonstrate() : schedule(name));
