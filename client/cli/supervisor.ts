/**
 * Ends a command when its lock ends: before another client can get the lock, if the end is known in advance,
 * else at once.
 *
 * ```text
 * WATCHING → ENDING  [#giveUp]  the lock is lost, or will be soon: the family gets TERM
 * WATCHING → OVER    [stop]     the command ended by itself
 * ENDING   → KILLING [#kill]    it did not end in time
 * ENDING   → OVER    [#look]    all of its processes have ended
 * KILLING  → OVER    [#look]    the same, or they cannot be killed
 * ```
 *
 * The {@link Supervisor} does so in this process. The {@link Watchdog} is a small separate process, in case
 * this one is killed, or is suspended while its lock expires.
 *
 * Sources: proc_uptime(5), proc_pid_stat(5).
 *
 * @module
 */
import { type ChildProcess, spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import type { Clock } from "../clock.ts";
import { withoutMargin } from "../lease.ts";
import type { Lock } from "../lock.ts";
import { type Child, send, toolPath } from "./child.ts";
import type { LockTimes } from "./lock_options.ts";
import { tell } from "./output.ts";

/** Shortest and longest time until the next check of the lock, in milliseconds. */
const CHECK_MS_MIN = 20;
const CHECK_MS_MAX = 60_000;
/** Time until the next check of a family that is ending, in milliseconds. */
const LOOK_MS = 20;
/**
 * Time limit for killing, in milliseconds. A process that waits for a device cannot be killed, nor can
 * another user's.
 */
const KILL_PATIENCE_MS = 5_000;
/**
 * Share of the reserve for killing by which the watchdog acts later than this process: it is needed only when
 * this process does not act.
 */
const WATCHDOG_SHARE = 1 / 2;

/** How much later than the lock the command may have begun, in milliseconds. */
const HELD_SLACK_MS = 1_000;
/** What a short wait leaves of `maxHoldMs` at least. */
const HELD_SHARE = 0.99;

export interface SupervisorOptions
  extends Pick<LockTimes, "killAfterMs" | "leadMs">, Partial<Pick<LockTimes, "maxHoldMs">> {
  readonly lock: Pick<Lock, "signal" | "remaining">;
  readonly child: Pick<Child, "family" | "signalFamily">;
  readonly watchdog: Pick<Watchdog, "feed" | "expire">;
  readonly clock: Clock;
  /** Prints a message for people. */
  readonly tell: (text: string) => void;
}

/** Watches one lock and one command. */
export class Supervisor {
  readonly #options: SupervisorOptions;
  #resolveOver!: () => void;
  readonly #onLoss = () => this.check();
  #stage: "watching" | "ending" | "killing" | "over" = "watching";
  /** Whether the command had to be ended. */
  hasGivenUp = false;
  /** Why no daemon continues the session, if one has answered that. */
  refusal: string | undefined;
  #mustEndMs = Infinity;
  /** About when the lock takes `maxHoldMs` for over. */
  readonly #heldUntilMs: number;
  /** The end of the guaranteed time, by the last check. A lock that is lost before the first has none. */
  #certainUntilMs = -Infinity;
  #killsUntilMs = Infinity;
  #disarm = () => {};
  #disarmKill = () => {};

  /** Resolves when all processes of a command that had to be ended are gone. */
  readonly over: Promise<void> = new Promise((resolve) => this.#resolveOver = resolve);

  constructor(options: SupervisorOptions) {
    this.#options = options;
    this.#heldUntilMs = options.clock.now() + withoutMargin(HELD_SHARE * (options.maxHoldMs ?? Infinity));
    options.lock.signal.addEventListener("abort", this.#onLoss);
    this.check();
  }

  /** Records that the lock will end in `ms` milliseconds, even if its own clock says otherwise. */
  endsIn(ms: number): void {
    this.#mustEndMs = Math.min(this.#mustEndMs, this.#options.clock.now() + ms);
    this.check();
  }

  /** Takes {@link endsIn} back: the lock goes on at another daemon. */
  goesOn(): void {
    this.#mustEndMs = Infinity;
    this.check();
  }

  /** Checks the lock, and ends the command when it is time. */
  check(): void {
    if (this.#stage !== "watching") return;
    this.#disarm();
    const { lock, clock, leadMs, killAfterMs, watchdog } = this.#options;
    if (lock.signal.aborted) return this.#giveUp((lock.signal.reason as Error).message);
    const nowMs = clock.now();
    this.#certainUntilMs = Math.min(nowMs + lock.remaining(), this.#mustEndMs);
    const leftMs = this.#certainUntilMs - nowMs - leadMs;
    if (leftMs <= 0) return this.#giveUp(this.#endingText());
    if (leftMs === Infinity) return;
    watchdog.feed(leftMs + (leadMs - killAfterMs) * WATCHDOG_SHARE);
    const nextMs = Math.min(leftMs, Math.max(leftMs / 2, CHECK_MS_MIN), CHECK_MS_MAX);
    // A stall since `nowMs` has made the watchdog late.
    this.#disarm = clock.after(clock.now() > nowMs + CHECK_MS_MIN ? 0 : nextMs, () => this.check());
  }

  /**
   * Stops the supervision: the command has ended. If it had to be ended, the rest of its family is still
   * killed.
   */
  stop(): void {
    if (this.#stage === "watching") this.#finish();
  }

  #endingText(): string {
    if (this.#certainUntilMs === this.#mustEndMs) return "Cannot keep the lock: its daemon leaves service";
    // An end that comes sooner is that of the time for which the daemon was heard.
    const isHeldOut = this.#certainUntilMs >= this.#heldUntilMs - HELD_SLACK_MS;
    return isHeldOut
      ? "Cannot keep the lock: the time of --max-hold is nearly over"
      : `Cannot be sure of the lock any longer: ${this.refusal ?? "nothing is heard of the daemon"}`;
  }

  #giveUp(why: string): void {
    // To ask the lock may be what tells of its loss.
    if (this.#stage !== "watching") return;
    const { clock, leadMs, tell, watchdog } = this.#options;
    const reserveMs = leadMs - this.#options.killAfterMs;
    // A late check has less time left: the end of the lock does not move.
    const leftMs = this.#certainUntilMs - reserveMs - clock.now();
    const killAfterMs = Math.max(0, Math.min(this.#options.killAfterMs, leftMs));
    this.#stage = "ending";
    this.hasGivenUp = true;
    tell(`${why}, ending the command`);
    const isOursToAsk = watchdog.expire(killAfterMs + reserveMs * WATCHDOG_SHARE);
    if (killAfterMs === 0) return this.#kill();
    void isOursToAsk.then((isOurs) => {
      if (this.#stage !== "ending") return;
      if (isOurs) this.#ask();
      // Not before TERM: the command would lose the time of this search.
      this.#look();
    });
    this.#disarmKill = clock.after(killAfterMs, () => this.#kill());
  }

  #ask(): void {
    this.#options.child.signalFamily("SIGTERM");
    // A stopped process handles the signal only when it is continued.
    this.#options.child.signalFamily("SIGCONT");
  }

  #kill(): void {
    this.#stage = "killing";
    this.#killsUntilMs = this.#options.clock.now() + KILL_PATIENCE_MS;
    this.#look();
  }

  #look(): void {
    this.#disarm();
    const { child, clock, tell } = this.#options;
    if (this.#stage === "killing") child.signalFamily("SIGKILL");
    const { family } = child;
    if (family.length > 0 && clock.now() < this.#killsUntilMs) {
      this.#disarm = clock.after(LOOK_MS, () => this.#look());
      return;
    }
    if (family.length > 0) tell(`Cannot end ${family.join(" ")}: they do not go, without a lock from now on`);
    this.#finish();
    this.#resolveOver();
  }

  #finish(): void {
    this.#stage = "over";
    this.#disarm();
    this.#disarmKill();
    this.#options.lock.signal.removeEventListener("abort", this.#onLoss);
  }
}

/** How often the watchdog tries to kill processes that do not end, ten times a second. */
const KILLS_MAX = 20;
/**
 * For how long before KILL is due the watchdog does not search for the family: milliseconds, a multiple of
 * ten. This is long enough for a search on a busy machine, and too short for the system to reuse a process
 * id.
 */
const LAST_LOOK_MS = 1_000;

/**
 * The program of the watchdog, for a POSIX shell with `timeout` and `grep -z`, as GNU and BusyBox have them.
 * Its arguments are the mark of the family, and how long the family may go on after TERM. It reads lines:
 *
 * - `group N`: the command leads this group and session; `command N`: it is this process, and leads neither
 * - `LIMIT KILL`: the family is ended when no other line comes within LIMIT seconds, and killed at KILL
 * - `ask`: this process wants to send TERM to the family
 * - `done`: the end; if the input ends without it, this process was killed
 *
 * Both processes may decide at the same time to end the family, and many programs take a second TERM as an
 * order to quit without cleaning up. So the shell alone decides who sends it: it answers `ask` with `yours`,
 * or has said `mine` before.
 *
 * Times are hundredths of a second. KILL is a point in time, counted from the start of the machine. On a busy
 * machine each step before it (reading a line, starting a program, finding the family) takes tens of
 * milliseconds, which would add up. At that time the family is stopped without starting any program, and
 * killed after one more search.
 *
 * `look` finds the same family as {@link Child} does, and like it before any parent is ended. `seenPID` is
 * the last round in which that process belonged to it. With a signal, the marked processes get that at once.
 *
 * `next` ends with 0 for a line, 1 for the end of the input, and 124 or 137 when none came in time. Its
 * `timeout` sends KILL, since the shell below ignores the rest. It does not inherit that through `timeout`.
 */
const SCRIPT = `
trap '' HUP INT QUIT TERM TSTP USR1 USR2 PIPE
mark=$1 tidy=$2 group= round=1 family= limit= killat= timed=yes ended= asked=
next() {
  if [ -z "$limit" ]; then IFS= read -r line; return; fi
  line=$(timeout -s KILL "$limit" /bin/sh -c 'trap "" HUP INT QUIT TERM USR1 USR2
    IFS= read -r line && printf %s "$line"')
} 2>/dev/null
clock() {
  if read -r up rest </proc/uptime; then now=$((\${up%.*} * 100 + 1\${up#*.} - 100))
  else now=$(($(date +%s) * 100)); fi
} 2>/dev/null
look() {
  for file in $(grep -lszxF -- "$mark" /proc/[0-9]*/environ); do
    pid=\${file#/proc/} pid=\${pid%/*}
    : $((seen$pid = round))
    if [ -n "$1" ]; then kill -s "$1" "$pid"; fi
  done
  # "/proc/PID/stat:) STATE PARENT GROUP SESSION" for each process; for a zombie only if it has more threads.
  rows=$(grep -soE '[)] ([A-Wt]( [0-9]+){3}|Z( -?[0-9]+){16} ([2-9]|1[0-9]))' /proc/[0-9]*/stat)
  if [ -z "$rows" ]; then return; fi
  : $((seen$group = round))
  last=$round round=$((round + 1)) family= grew=yes
  while [ -n "$grew" ]; do
    grew= IFS='\n'
    for row in $rows; do
      IFS='/ '
      set -- $row
      if [ $((seen$3 < round && (seen$3 == last || seen$6 >= last || seen$8 >= last))) = 0 ]; then continue; fi
      grew=$((seen$3 = round))
      # What is in the group is hit with it, and not once more.
      if [ "$7" != "$group" ]; then family="$family $3"; fi
    done
  done
  unset IFS
} 2>/dev/null
hit() {
  found=1
  if [ -n "$group" ] && kill -s "$1" -- "-$group"; then found=0; fi
  for pid in $family; do if kill -s "$1" "$pid"; then found=0; fi; done
  if [ "$found" = 0 ]; then ended=yes; fi
  return "$found"
} 2>/dev/null
finish() {
  clock
  if [ -z "$killat" ] || [ "$killat" -gt $((now + tidy)) ]; then killat=$((now + tidy)); fi
  if [ "$killat" -gt "$now" ]; then
    look
    if [ -z "$asked" ]; then echo mine 2>/dev/null; hit TERM; hit CONT; fi
    while clock; left=$((killat - now)); [ "$left" -gt 0 ] && hit 0; do
      # In the last moments no program is started: it might take longer than that.
      if [ "$left" -gt 20 ]; then sleep 0.1; fi
      if [ "$left" -gt ${LAST_LOOK_MS / 10} ]; then look; fi
    done
  fi
  hit STOP
  look STOP
  kills=${KILLS_MAX}
  hit KILL
  look
  while [ "$kills" -gt 0 ] && hit KILL; do kills=$((kills - 1)); sleep 0.1; look; done
  # The release waits for this shell, which must not wait for the reader of the message.
  exec >&2
  if [ "$ended" = yes ] && [ -z "$asked" ]; then echo "distrilock: $1, the command was ended" & fi
  exit
}
while :; do
  next
  case $? in
    0) ;;
    1) finish 'the process that kept the lock is gone' ;;
    124 | 137)
      # After an "ask" it keeps track of the family: the id of one that has ended may be used again.
      clock
      if [ -n "$asked" ] && [ $((killat - now)) -gt ${2 * LAST_LOOK_MS / 10} ]; then look; continue; fi
      finish 'the process that keeps the lock stood still'
      ;;
    # A signal for all processes of a unit came before the trap.
    129 | 130 | 131 | 143) continue ;;
    # There is no such program here: what is left is to wait for the end of the input.
    *) limit=; timed=no; continue ;;
  esac
  case $line in
    done) exit ;;
    ask) asked=yes; if [ "$timed" = yes ]; then look; fi; echo yours 2>/dev/null ;;
    command*) family=\${line#command }; : $((seen$family = round)) ;;
    group*) group=\${line#group } ;;
    *)
      killat=\${line#* }
      if [ "$timed" = yes ]; then limit=\${line% *}; fi
      echo armed 2>/dev/null
      ;;
  esac
done
`;

/** A separate process that watches this one, and ends the command when this process cannot. */
export class Watchdog {
  readonly #process: ChildProcess;
  readonly #ended: Promise<void>;
  readonly #armed: Promise<void>;
  /** Whether this process sends TERM to the family, and not the watchdog. */
  readonly #isOursToAsk: Promise<boolean>;
  readonly #killAfterMs: number;
  /** Whether it has ended the command, since this process stood still. */
  hasActed = false;
  #isOver = false;
  #isExpired = false;

  /**
   * Starts the watchdog. If that fails, a message says so, and the command runs without one.
   *
   * @param options.mark A variable as `NAME=value` with which all of the family started, and no other
   * process.
   * @param options.killAfterMs How long the family may go on after it was asked to end, in milliseconds; 0:
   *   it is not asked.
   */
  constructor({ mark, killAfterMs }: { readonly mark: string; readonly killAfterMs: number }) {
    this.#killAfterMs = killAfterMs;
    const graceTime = String(Math.floor(killAfterMs / 10));
    this.#process = spawn("/bin/sh", ["-c", 'eval "$GUARD"', "distrilock-guard", mark, graceTime], {
      // A separate directory and environment: the watchdog keeps no file system busy, and does not have the
      // mark.
      cwd: "/",
      env: { PATH: toolPath(), GUARD: SCRIPT },
      stdio: ["pipe", "pipe", "inherit"],
      // In a separate session the watchdog does not receive the signals of this process.
      detached: true,
    });
    this.#process.unref();
    this.#ended = new Promise((resolve) => {
      const end = (why: string) => {
        this.#fail(why);
        resolve();
      };
      this.#process.once("error", (error: NodeJS.ErrnoException) => end(error.code ?? error.message));
      this.#process.once("exit", () => end("it ended"));
    });
    this.#armed = new Promise((resolve) => this.#process.stdout?.on("data", () => resolve()));
    this.#isOursToAsk = new Promise((resolve) => {
      this.#process.stdout?.on("data", (words) => {
        const [answer] = /mine|yours/.exec(String(words)) ?? [];
        if (answer === "mine") this.hasActed = true;
        if (answer !== undefined) resolve(answer === "yours");
      });
      void this.#ended.then(() => resolve(true));
    });
    // Ignores errors of writing after its end, which its exit reports.
    this.#process.stdin?.on("error", () => {});
  }

  /** Tells the watchdog of the command, which may not keep the mark. */
  watch({ pid, session }: Child): void {
    if (pid !== undefined) this.#say(`${pid === session ? "group" : "command"} ${pid}`);
  }

  /** Calls {@link feed}. Resolves when the watchdog has received it, or cannot. */
  async arm(ms: number): Promise<void> {
    this.feed(ms);
    await Promise.race([this.#armed, this.#ended]);
  }

  /**
   * Sets the time limit again: TERM is sent in `ms` milliseconds, and KILL `killAfterMs` later, unless this
   * is called before.
   */
  feed(ms: number): void {
    this.#endAfter(ms, ms + this.#killAfterMs);
  }

  /**
   * Sets KILL to `ms` milliseconds from now: the family has to end. Resolves to whether this process is to
   * send TERM: false when the watchdog has done so.
   */
  expire(ms: number): Promise<boolean> {
    this.#isExpired = true;
    this.#say("ask");
    this.#endAfter(Math.min(ms - LAST_LOOK_MS, LAST_LOOK_MS / 2), ms);
    return this.#isOursToAsk;
  }

  /** Stops the watchdog without ending the family. Resolves when it has ended. */
  async stop(): Promise<void> {
    if (this.#isOver) return;
    this.#say("done");
    this.#isOver = true;
    this.#process.ref();
    this.#process.stdin?.end();
    await this.#ended;
  }

  #endAfter(limitMs: number, killMs: number): void {
    const uptime = uptimeMs();
    const killAt = uptime === undefined ? "" : Math.floor((uptime + killMs) / 10);
    // A limit of 0 would mean none.
    this.#say(`${(Math.max(1, limitMs) / 1_000).toFixed(3)} ${killAt}`);
  }

  #say(line: string): void {
    const { pid, stdin } = this.#process;
    if (this.#isOver || pid === undefined) return;
    stdin?.write(line + "\n");
    // If somebody has stopped it, it guards nothing, and its answer or its end would be awaited for ever.
    send(-pid, "SIGCONT");
  }

  #fail(why: string): void {
    if (this.#isOver) return;
    this.#isOver = true;
    // An expired watchdog ends when its work is done: that is no failure.
    if (this.#isExpired) return;
    tell(`Cannot guard the command: ${why}; it goes on without its lock when this process is killed`);
  }
}

/**
 * Returns the milliseconds since the start of the machine, in steps of ten; undefined if the system does not
 * show them.
 */
function uptimeMs(): number | undefined {
  try {
    return parseFloat(readFileSync("/proc/uptime", "latin1")) * 1_000;
  } catch {
    return undefined;
  }
}
