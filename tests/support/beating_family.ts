/**
 * A command that does not want to end, and all that it starts: each of them writes down again and again that
 * it lives.
 *
 * @module
 */
import { allProcesses } from "../../client/cli/child.ts";

/** How often one says that it lives, in seconds. */
const BEAT = "0.02";
const WHO = ["parent", "child", "daemon"] as const;

/** Processes that beat into files of a directory. */
export class BeatingFamily {
  readonly #directory: string;
  readonly #isStubborn: boolean;
  readonly #isHidden: boolean;

  /**
   * `isStubborn`: there are three of them, and TERM ends none. Else the parent is alone, and TERM ends it.
   * `isHidden`: none of the three has its environment, the child is an orphan, and TERM ends the parent.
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

  /**
   * The command: a parent, and if they are stubborn a child in the background, and one that left for a
   * session of its own.
   */
  get command(): readonly string[] {
    const [parent, child, daemon] = WHO.map((who) => `${this.#directory}/beats-${who}`);
    // Without a process for each beat: reading what nobody writes is how the shell itself sleeps.
    const beat = `exec 3<> <(:); while :; do echo $((\${EPOCHREALTIME/[.,]/} / 1000)) >>"$0" || exit; ` +
      `read -rt ${BEAT} -u 3; done`;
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

  /** Whether all of them have said that they live. */
  get isBorn(): boolean {
    return this.#members.every((who) => this.#beats(who).length > 0);
  }

  /** When the last one of them said that it lives, in milliseconds since 1970. */
  get lastBeatMs(): number {
    return Math.max(...this.#members.map((who) => this.#beats(who).at(-1) ?? 0));
  }

  /** Whether a process of theirs exists, be it one that is stopped. */
  get isLeft(): boolean {
    return allProcesses()!.some(({ pid, program }) => {
      try {
        return program === "bash" &&
          Deno.readTextFileSync(`/proc/${pid}/cmdline`).includes(`${this.#directory}/beats-`);
      } catch {
        // It has ended meanwhile.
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
