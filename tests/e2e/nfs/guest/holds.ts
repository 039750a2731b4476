/**
 * Records when sessions on two hosts consider their locks held, and provides a fenced resource.
 *
 * @module
 */
import {
  type Client,
  connect,
  type ConnectOptions,
  type Lock,
  LockError,
  type Mode,
} from "../../../../client/mod.ts";
import type { DaemonProcess } from "../../../support/daemon.ts";
import { checkHistory, type History, type Hold } from "../../../support/history.ts";
import { exportedDirectory, startOn } from "./fixture.ts";

/** Records hold intervals for `checkHistory`. */
export class HoldRecorder {
  readonly #history: History = { holds: [], requests: [] };
  /** Starts a hold interval, which lasts until the lock's signal aborts or {@link end} is called. */
  begin({ name, mode, token, signal }: Lock): Hold {
    const hold: Hold = {
      name,
      mode,
      token,
      lives: [],
      fromMs: performance.now(),
      toMs: Infinity,
      lost: false,
    };
    signal.addEventListener("abort", () => hold.toMs = Math.min(hold.toMs, performance.now()));
    this.#history.holds.push(hold);
    return hold;
  }

  /** Releases a lock and closes its interval. */
  async end(lock: Lock, hold: Hold): Promise<void> {
    hold.toMs = Math.min(hold.toMs, performance.now());
    await lock.release();
  }

  /** Acquires a lock and starts its interval. */
  acquire(client: Client, name: string, mode: Mode = "EX"): Promise<{ lock: Lock; hold: Hold }> {
    const held = client.acquire(name, { mode }).then((lock) => ({ lock, hold: this.begin(lock) }));
    // Avoid an unhandled rejection if the test fails before it awaits this promise.
    held.catch(() => {});
    return held;
  }

  /** Returns the safety violations in the recorded history. */
  faults(): string[] {
    return checkHistory(this.#history);
  }
}

/** A daemon and a client on each of two hosts, on a directory of their own. */
export interface TwoHosts extends AsyncDisposable {
  readonly one: DaemonProcess;
  readonly other: DaemonProcess;
  /** Client of the daemon on host A. */
  readonly a: Client;
  /** Client of the daemon on host B. */
  readonly b: Client;
  readonly recorder: HoldRecorder;
  /** The path below each mount. */
  readonly directory: string;
}

/** Starts a daemon and a client on each host. */
export async function twoHosts(ofA: ConnectOptions = {}): Promise<TwoHosts> {
  await using started = new AsyncDisposableStack();
  const directory = exportedDirectory();
  const one = started.use(await startOn("a", directory));
  const other = started.use(await startOn("b", directory));
  const a = started.use(await connect(one.url, { grace: 0, name: "a", ...ofA }));
  const b = started.use(await connect(other.url, { grace: 0, name: "b" }));
  const all = started.move();
  return {
    one,
    other,
    a,
    b,
    directory,
    recorder: new HoldRecorder(),
    [Symbol.asyncDispose]: () => all.disposeAsync(),
  };
}

/** Resolves to `granted`, or to the error code if the request is refused. */
export async function codeOf(request: Promise<unknown>): Promise<string> {
  try {
    await request;
    return "granted";
  } catch (error) {
    if (error instanceof LockError) return error.code;
    throw error;
  }
}

/** A resource that refuses tokens below the greatest it has seen. */
export class GuardedResource {
  #highest = 0;
  /** Tokens of the accepted writes. */
  readonly taken: number[] = [];

  /** Returns whether the write was accepted. */
  write(token: number): boolean {
    if (token < this.#highest) return false;
    this.#highest = token;
    this.taken.push(token);
    return true;
  }
}
