/**
 * The simulator's command line. See `docs/internals/simulator.md`.
 *
 * @module
 */
import { parseArgs } from "node:util";
import { durationMs } from "../../client/protocol/duration.ts";
import { STORES } from "./cluster.ts";
import { FIXED_SEEDS } from "./seeds.ts";
import { simulate, storeOf } from "./simulation.ts";

const USAGE = `Usage: deno task sim [--seed N] [--duration 30m] [--store ${
  STORES.join("|")
}] [--half odd|even] [--trace] [--fail-fast]`;
const TAIL_LINES = 40;

function readOptions() {
  const [string, boolean] = [{ type: "string" }, { type: "boolean" }] as const;
  try {
    const options = {
      seed: string,
      duration: string,
      store: string,
      half: string,
      trace: boolean,
      "fail-fast": boolean,
    };
    const { values, values: { seed = "0", duration = "1s", store, half } } = parseArgs({
      args: Deno.args,
      options,
    });
    const ms = durationMs(duration);
    if (!/^\d{1,10}$/.test(seed)) throw new Error(`Invalid --seed "${seed}".`);
    if (typeof ms !== "number" || !(ms > 0)) throw new Error(`Invalid --duration "${duration}".`);
    if (store && !STORES.some((kind) => kind === store)) throw new Error(`Invalid --store "${store}".`);
    if (half && half !== "odd" && half !== "even") throw new Error(`Invalid --half "${half}".`);
    return { ...values, ms };
  } catch (error) {
    console.error(`${(error as Error).message}\n${USAGE}`);
    Deno.exit(64);
  }
}

const options = readOptions();
const isSingle = options.seed !== undefined && !options.duration;

// Stack traces are slow, and the replay of a failed seed has them.
if (!isSingle) Error.stackTraceLimit = 0;

function* seeds(): Generator<number> {
  if (!options.duration) return yield* isSingle ? [Number(options.seed)] : FIXED_SEEDS;
  let seed = Number(options.seed ?? Math.floor(Math.random() * 1e9));
  console.log(`Starting at seed ${seed}.`);
  for (const endMs = performance.now() + options.ms; performance.now() < endMs;) yield seed++;
}

let [passed, failed, forgotten] = [0, 0, 0];
for (const seed of seeds()) {
  if (!isSingle && options.store && storeOf(seed) !== options.store) continue;
  if (!isSingle && options.half && options.half !== (seed % 2 === 1 ? "odd" : "even")) continue;
  const { failure, trace, hash, forgottenReleases } = await simulate(seed);
  forgotten += forgottenReleases;
  if (options.trace) console.log(trace.join("\n"));
  else if (failure && failed === 0) {
    console.log(
      [trace[0], "…", ...trace.filter((line) => !/ disk: |"ping"/.test(line)).slice(-TAIL_LINES)].join("\n"),
    );
    console.log(`For the whole trace, run: deno task sim --seed ${seed} --trace`);
  }
  if (failure) console.log(`Seed ${seed} (${storeOf(seed)}) failed: ${failure}`);
  if (isSingle) console.log(hash);
  if (failure) failed++;
  else passed++;
  if (failure && options["fail-fast"]) break;
}
if (!isSingle) console.log(`Failovers have forgotten ${forgotten} answered releases.`);
if (!isSingle) console.log(`${failed > 0 ? "FAILED" : "ok"} | ${passed} passed | ${failed} failed`);
Deno.exitCode = failed > 0 ? 1 : 0;
