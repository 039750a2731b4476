/**
 * Slows down logins with a wrong password, because some services ban an address after about ten of them.
 *
 * @module
 */
import type { KvFault } from "../kv/driver.ts";
import { isWrongPassword } from "./connection.ts";
import { hostText, type PostgresHost } from "./socket.ts";

/** A password that is being changed may be wrong for a moment. */
const QUICK_DENIALS_MAX = 5;
const PAUSE_MS = 60_000;

/** One host's refusals of one password. */
interface Denied {
  readonly password: string | undefined;
  readonly count: number;
  readonly atMs: number;
  readonly fault: KvFault;
}

/** Counts by host name, because one service can have many addresses. */
export class Denials {
  readonly #byHost = new Map<string, Denied>();

  /** Throws the last denial again, unless the password has changed or it is time for another attempt. */
  check(server: PostgresHost, password: string | undefined): void {
    const denied = this.#byHost.get(hostText(server));
    if (!denied || denied.password !== password || denied.count < QUICK_DENIALS_MAX) return;
    if (performance.now() < denied.atMs + PAUSE_MS) throw denied.fault;
  }

  onSuccess(server: PostgresHost): void {
    this.#byHost.delete(hostText(server));
  }

  onFailure(server: PostgresHost, password: string | undefined, fault: unknown): void {
    if (!isWrongPassword(fault)) return;
    const last = this.#byHost.get(hostText(server));
    const count = last && last.password === password ? last.count + 1 : 1;
    this.#byHost.set(hostText(server), { password, count, atMs: performance.now(), fault });
  }
}
