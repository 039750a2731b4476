/**
 * A process tree that resists termination. Each process writes heartbeats, so tests can see when it died.
 *
 * @module
 */
import { allProcesses } from "../../../client/cli/child.ts";

/** Heartbeat interval in seconds. */
const HEARTBEAT_SECONDS = "0.02";
const WHO = ["parent", "child", "daemon"] as const;

/** Processes that append timestamps to files in a directory. */
export class HeartbeatTree {
  readonly #directory: string;
  readonly #isStubborn: boolean;
  readonly #isHidden: boolean;

  /**
   * By default there is one process, which exits on SIGTERM. With `isStubborn`, three processes ignore
   * SIGTERM. With `isHidden`, all three clear their environment, the child is orphaned, and the parent exits
   * on SIGTERM.
   */
  constructor(
    directory: string,
    { isStubborn, isHidden = false }: {
      readonly isStubborn: boolean;
      readonly isHidden?: boolean | undefined;
    },
  ) {
    this.#directory = directory;
    this.#isStubborn = isStubborn;
    this.#isHidden = isHidden;
  }

  /** Starts the parent and, if stubborn, a background child and a child in its own session. */
  get command(): readonly string[] {
    const [parent, child, daemon] = WHO.map((who) => `${this.#directory}/beats-${who}`);
    // Sleep with a timed read on an idle pipe, to avoid forking for each heartbeat.
    const beat = `exec 3<> <(:); while :; do echo $((\${EPOCHREALTIME/[.,]/} / 1000)) >>"$0" || exit; ` +
      `read -rt ${HEARTBEAT_SECONDS} -u 3; done`;
    if (this.#isHidden) {
      const apart = `trap "" TERM; (set -m; bash -c "$3" "$1" &); exec bash -c "$3" "$2"`;
      const script = `setsid bash -c '${apart}' bash "$@" >/dev/null 2>&1 & exec bash -c "$3" "$0"`;
      return ["env", "-i", "sh", "-c", script, parent!, child!, daemon!, beat];
    }
    const others = `trap '' TERM; bash -c '${beat}' "$1" & setsid bash -c '${beat}' "$2" & `;
    const script = `${this.#isStubborn ? others : ""}exec bash -c '${beat}' "$0"`;
    return ["sh", "-c", script, parent!, child!, daemon!];
  }

  get #members(): readonly (typeof WHO)[number][] {
    return this.#isStubborn ? WHO : ["parent"];
  }

  /** Whether every process has written a heartbeat. */
  get hasStarted(): boolean {
    return this.#members.every((who) => this.#beats(who).length > 0);
  }

  /** The latest heartbeat of any process, in Unix milliseconds. */
  get lastBeatMs(): number {
    return Math.max(...this.#members.map((who) => this.#beats(who).at(-1) ?? 0));
  }

  /** Whether any of the processes still exists, even if stopped. */
  get hasSurvivors(): boolean {
    return allProcesses()!.some(({ pid, program }) => {
      try {
        return program === "bash" &&
          Deno.readTextFileSync(`/proc/${pid}/cmdline`).includes(`${this.#directory}/beats-`);
      } catch {
        // The process exited during the scan.
        return false;
      }
    });
  }

  #beats(who: string): number[] {
    try {
      const lines = Deno.readTextFileSync(`${this.#directory}/beats-${who}`).split("\n");
      // The last line may be half written.
      return lines.slice(0, -1).map(Number);
    } catch (error) {
      if (error instanceof Deno.errors.NotFound) return [];
      throw error;
    }
  }
}
