/**
 * The CLI: one `distrilock lock`, `lead` or `once` after the other, each with a shell script as its command.
 *
 * @module
 */
import { type Command, startCommand } from "../../support/daemon/command.ts";
import { signalWithParent } from "../../support/service_process.ts";
import { type Arena, Contender, JOB_SCHEDULE, type Plan } from "./contender.ts";

/** Prints the token at the start and at every SIGUSR2, which interrupts `read`. Exits at the end of stdin. */
const SCRIPT = `
trap 'echo "$DISTRILOCK_TOKEN"; interrupted=yes' USR2
echo "$DISTRILOCK_TOKEN"
interrupted=yes
while [ -n "$interrupted" ]; do interrupted=; read -r line; done
exit 0`;
/** See {@link CliContender.#isRunning}. */
const ROUND_TRIPS = 3;
/** A script that is silent for this long has probably been terminated. If not, its hold merely ends early. */
const SILENCE_MS = 1_000;

const EXIT_UNAVAILABLE = 69;
const EXIT_BUSY = 75;
const EXIT_LOST = 76;
/** The exit codes that contention and faults explain. */
const EXPECTED_CODES = [0, EXIT_UNAVAILABLE, EXIT_BUSY, EXIT_LOST];
const EXIT_SIGTERM = 128 + 15;
const EXIT_SIGUSR2 = 128 + 12;

export class CliContender extends Contender {
  /** Every grant takes a new process. */
  readonly grantsPerMinuteMin = 3;
  readonly #urls: readonly string[];
  readonly #running = new Set<Command>();

  constructor(name: string, arena: Arena, urls: readonly string[]) {
    super(name, arena);
    this.#urls = urls;
  }

  start(): void {
    this.repeat(500, (id) => this.#lock(this.perhapsForSlot(this.plan(id, "short"))));
    this.repeat(500, (id) => {
      const plan = this.plan(id, "long");
      return this.random.oneIn(4) ? this.#lead({ ...plan, mode: "exclusive" }) : this.#lock(plan);
    });
    this.repeat(8_000, (id) => this.runJob(id, (job) => this.#once(id, job)));
  }

  close(): Promise<void> {
    return Promise.resolve();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#running].map((command) => command[Symbol.asyncDispose]()));
  }

  async #lock(plan: Plan): Promise<void> {
    const { id, name, mode, slots, ttlMs, waitMs } = plan;
    const args = ["lock", name, `--mode=${mode}`, `--reason=${id}`];
    if (slots !== undefined) args.push(`--slots=${slots}`);
    if (ttlMs !== undefined) args.push(`--ttl=${ttlMs}ms`);
    if (waitMs !== undefined) args.push(`--wait=${waitMs}ms`);
    await this.#hold(plan, args, EXPECTED_CODES, (command) => command.feed(""));
  }

  async #lead(plan: Plan): Promise<void> {
    const args = ["lead", plan.name, `--value=${plan.id}`, "--failover=4s"];
    await this.#hold(plan, args, [...EXPECTED_CODES, EXIT_SIGTERM], (command) => command.kill("SIGTERM"));
  }

  async #once(id: string, job: string): Promise<boolean> {
    // With the default of three attempts, faults could use them up. The exit code would be that of a crash.
    const args = ["once", job, `--schedule=${JOB_SCHEDULE}`, "--attempts=1000"];
    // A fault can outlast the CLI's attempt to release. The default grace period would then outlast the test.
    args.push("--grace=1m", "--", "echo", "ran");
    await using command = this.#start(id, args);
    const code = await this.#exitCode(id, command, EXPECTED_CODES);
    return code === 0 && command.output !== "";
  }

  /** Runs the script under a lock, and makes the CLI exit by calling `end`. */
  async #hold(
    plan: Plan,
    args: readonly string[],
    expectedCodes: readonly number[],
    end: (command: Command) => void | Promise<void>,
  ): Promise<void> {
    const recordGrant = this.arena.ledger.expectGrant(plan);
    await using command = this.#start(plan.id, [...args, "--", "sh", "-c", SCRIPT]);
    await this.until(() => tokensOf(command).length > 0 || !this.#running.has(command));
    const [token] = tokensOf(command);
    let isConfirmed = true;
    if (token !== undefined) {
      this.grants++;
      isConfirmed = await this.keep(recordGrant(token), plan.pace, () => this.#isRunning(command, token));
      if (this.#running.has(command)) await end(command);
    }
    // A signal that finds no script to be forwarded to ends the CLI.
    const codes = isConfirmed ? expectedCodes : [...expectedCodes, EXIT_SIGUSR2];
    if (await this.#exitCode(plan.id, command, codes) === EXIT_LOST) this.lost++;
  }

  /**
   * Asks the script through the CLI, which forwards the signal. Asking the script directly would prove too
   * little, because a busy machine can stall the CLI and its watchdog while the script runs. After a stall,
   * the CLI may forward a signal before it runs its overdue timers, but not several in a row.
   */
  async #isRunning(command: Command, token: number): Promise<boolean> {
    // `lead` restarts the script with another token after a loss.
    const countAnswers = () => tokensOf(command).filter((printed) => printed === token).length;
    for (let trip = 0; trip < ROUND_TRIPS; trip++) {
      const answers = countAnswers();
      const endMs = this.world.nowMs + SILENCE_MS;
      command.kill("SIGUSR2");
      await this.until(() => countAnswers() > answers || this.world.nowMs > endMs);
      if (countAnswers() === answers) return false;
    }
    return true;
  }

  #start(id: string, args: readonly string[]): Command {
    this.world.log(`${id} runs distrilock ${args.slice(0, args.indexOf("--")).join(" ")}`);
    const command = startCommand(this.#urls.join(","), args, { before: signalWithParent("KILL") });
    this.#running.add(command);
    void command.status.then(() => this.#running.delete(command));
    return command;
  }

  async #exitCode(id: string, command: Command, expectedCodes: readonly number[]): Promise<number> {
    const { code } = await command.status;
    const exit = `${id} exits with ${code} and prints ${JSON.stringify(command.errors)}`;
    this.world.log(exit);
    this.world.check(expectedCodes.includes(code), `Unexpected error: ${exit}`);
    return code;
  }
}

/** Returns the complete lines that the script has printed. */
function tokensOf({ output }: Command): number[] {
  return output.split("\n").slice(0, -1).map(Number);
}
