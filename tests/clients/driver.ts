/**
 * Declares a client library, and talks to its driver. `README.md` specifies the protocol.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import { type ChildProcessByStdio, spawn } from "node:child_process";
import { createInterface } from "node:readline";
import type { Readable, Writable } from "node:stream";
import { eventually, within } from "../support/eventually.ts";
import { DIE_WITH_PARENT } from "../support/tools.ts";

/** The optional features, each with its row in `docs/reference/clients.md`. */
export const FEATURES = {
  modes: "Shared and exclusive modes",
  semaphores: "Semaphores",
  names: "Several names at once",
  cancel: "Cancelling a wait",
  jobs: "Scheduled jobs",
  leases: "Passing a lease to another process",
  attempts: "Attempts on a lease",
  nesting: "Nested readers share a lock",
  deadlocks: "Nested deadlocks fail at once",
  cycles: "Opposite-order nesting fails",
  closing: "Closing waits for running work",
  elections: "Leader election",
  sessions: "Sessions",
} as const;

export type Feature = keyof typeof FEATURES;

export interface ClientUnderTest {
  /** The client's column in `docs/reference/clients.md`. */
  readonly name: string;
  readonly features: readonly Feature[];
  /** Whether the toolchain is installed. If not, the client's scenarios are skipped. */
  isInstalled(): boolean;
  /** Builds the driver and returns its command line. A wrapper must exec, to pass on signals. */
  build(): Promise<readonly string[]>;
}

export type ErrorKind =
  | "busy"
  | "unavailable"
  | "lost"
  | "invalid"
  | "denied"
  | "deadlock"
  | "cancelled"
  | "other";

type EventName = "lost" | "elected" | "entered";

/** A response or an event. The operation determines which of the result fields are present. */
export interface Message {
  readonly id: number;
  /** When the driver printed it, in Unix milliseconds. */
  readonly atMs: number;
  readonly event?: EventName;
  readonly error?: ErrorKind;
  readonly message: string;
  readonly token: number;
  readonly key: string;
  readonly isNew: boolean;
  readonly ran: boolean;
  readonly skipped: string | undefined;
  readonly held: boolean;
  readonly retryAfterMs?: number;
}

/** Longer than the clients' own timeouts, so that reaching it means a hang. */
const TIMEOUT_MS = 30_000;

/** A request, with what the driver has printed about it so far. */
export class Call {
  readonly messages: Message[] = [];

  constructor(readonly id: number, readonly description: string) {}

  get isLost(): boolean {
    return this.lostAtMs !== undefined;
  }

  /** When the client told its application of the loss, in Unix milliseconds. */
  get lostAtMs(): number | undefined {
    return this.messages.find(({ event }) => event === "lost")?.atMs;
  }

  get isPending(): boolean {
    return this.messages.every(({ event }) => event !== undefined);
  }

  response(): Promise<Message> {
    const find = () => this.messages.find(({ event }) => event === undefined);
    return eventually(`a response to ${this.description}`, find, TIMEOUT_MS);
  }

  async succeeds(): Promise<Message> {
    const response = await this.response();
    equal(response.error, undefined, `${this.description} returned ${JSON.stringify(response)}`);
    return response;
  }

  async fails(kind: ErrorKind): Promise<void> {
    const response = await this.response();
    equal(response.error, kind, `${this.description} returned ${JSON.stringify(response)}, not ${kind}`);
  }

  /** Waits for an event. `index` counts the events with that name from 0. */
  event(name: EventName, index = 0): Promise<Message> {
    const find = () => this.messages.filter(({ event }) => event === name)[index];
    return eventually(`"${name}" for ${this.description}`, find, TIMEOUT_MS);
  }
}

/** A driver process. Disposal kills it. */
export class Driver implements AsyncDisposable {
  /** The creation of the client. */
  readonly startup: Call = new Call(0, "startup");
  readonly #calls = [this.startup];
  readonly #child: ChildProcessByStdio<Writable, Readable, null>;
  readonly #exitCode: Promise<number | null>;

  constructor(command: readonly string[], variables: Readonly<Record<string, string>>) {
    const [program = "", ...args] = [...DIE_WITH_PARENT, ...command];
    const inherited = Object.entries(Deno.env.toObject()).filter(([name]) => !name.startsWith("DISTRILOCK_"));
    const env = { ...Object.fromEntries(inherited), ...variables };
    this.#child = spawn(program, args, { env, stdio: ["pipe", "pipe", "inherit"] });
    this.#exitCode = new Promise((resolve) => this.#child.on("close", resolve));
    createInterface(this.#child.stdout).on("line", (line) => {
      const message: Message = JSON.parse(line);
      const call = this.#calls[message.id];
      ok(call, `The driver printed an unknown id: ${line}`);
      call.messages.push(message);
    });
  }

  send(op: string, fields: object): Call {
    const id = this.#calls.length;
    const line = JSON.stringify({ id, op, ...fields });
    const call = new Call(id, line);
    this.#calls.push(call);
    this.#child.stdin.write(`${line}\n`);
    return call;
  }

  acquire(name: string, options: object = {}): Call {
    return this.send("acquire", { names: [name], ...options });
  }

  /** Acquires a lock and waits for the grant. */
  async hold(name: string, options: object = {}): Promise<Call & { readonly token: number }> {
    const call = this.acquire(name, options);
    const { token } = await call.succeeds();
    return Object.assign(call, { token });
  }

  /** Starts a block and waits until it is running. It runs until {@link proceed}. */
  async enter(name: string, options: object = {}): Promise<Call & { readonly token: number }> {
    const call = this.send("block", { name, ...options });
    const { token } = await call.event("entered");
    return Object.assign(call, { token });
  }

  proceed({ id }: Call): Call {
    return this.send("proceed", { target: id });
  }

  release({ id }: { readonly id: number }): Call {
    return this.send("release", { target: id });
  }

  cancel({ id }: Call): Call {
    return this.send("cancel", { target: id });
  }

  get pid(): number {
    return this.#child.pid!;
  }

  /** Resolves when the driver has exited. The code is null if a signal has ended it. */
  get exitCode(): Promise<number | null> {
    return this.#exitCode;
  }

  signal(signal: Deno.Signal): void {
    Deno.kill(this.pid, signal);
  }

  /** Makes the driver close its client, and expects a clean exit. */
  async close(): Promise<void> {
    this.#child.stdin.end();
    equal(await within("the driver exits", this.#exitCode, TIMEOUT_MS), 0);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#child.kill("SIGKILL");
    await this.#exitCode;
  }
}
