/**
 * The log: one JSON object per line. A line begins with `ts` (ISO 8601), `level` and `event` (a dotted name
 * that never changes, for programs); the other fields are details. No field can break a line.
 *
 * @module
 */
import { writeSync } from "node:fs";
import { isatty } from "node:tty";
import type { Clock } from "./clock.ts";

/** The log levels, beginning with the most verbose. */
export const LOG_LEVELS = ["debug", "info", "warn", "error"] as const;

/** One of the {@link LOG_LEVELS}. */
export type LogLevel = typeof LOG_LEVELS[number];

/** The fields of an event. Errors are allowed as values. */
export type LogFields = Readonly<Record<string, unknown>>;

/** Writes events of the program. */
export interface Log {
  debug(event: string, fields?: LogFields): void;
  info(event: string, fields?: LogFields): void;
  warn(event: string, fields?: LogFields): void;
  error(event: string, fields?: LogFields): void;
}

/** Options of {@link createLog}. */
export interface LogOptions {
  /** Events below it are dropped; at `debug` errors are logged with their stack. */
  readonly level: LogLevel;
  /** Writes one line, with its line end, in a single call. */
  readonly write: (line: string) => void;
  readonly clock: Pick<Clock, "wallMs">;
}

/**
 * Makes a log.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * let out = "";
 * const log = createLog({ level: "info", write: (line) => out += line, clock: { wallMs: () => 0 } });
 * log.debug("lock.waits");
 * log.info("lock.granted", { name: "invoice/42" });
 * equal(out, '{"ts":"1970-01-01T00:00:00.000Z","level":"info","event":"lock.granted","name":"invoice/42"}\n');
 * ```
 */
export function createLog(options: LogOptions): Log {
  const least = LOG_LEVELS.indexOf(options.level);
  const at = (level: LogLevel) => (event: string, fields: LogFields = {}): void => {
    if (LOG_LEVELS.indexOf(level) < least) return;
    const head = { ts: new Date(options.clock.wallMs()).toISOString(), level, event };
    // The head comes first, and is repeated last: so no field can replace it.
    const line = { ...head, ...fields, ...head };
    options.write(`${renderLine(line, head, options.level === "debug")}\n`);
  };
  return {
    debug: at("debug"),
    info: at("info"),
    warn: at("warn"),
    error: at("error"),
  };
}

/** A log that writes nothing, for tests and for embedding. */
export const SILENT_LOG: Log = {
  debug() {},
  info() {},
  warn() {},
  error() {},
};

/**
 * JSON escapes the control characters below U+0020. These also end a line, control a terminal, or reorder the
 * text after them in some program.
 */
const UNSAFE_CHARACTERS = /[\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g;

function renderLine(line: LogFields, head: LogFields, withStack: boolean): string {
  return stringify(line, head, withStack).replace(
    UNSAFE_CHARACTERS,
    (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

function stringify(line: LogFields, head: LogFields, withStack: boolean): string {
  const replace = (_key: string, value: unknown): unknown => {
    if (value instanceof Error) return renderError(value, withStack);
    return typeof value === "bigint" ? value.toString() : value;
  };
  try {
    return JSON.stringify(line, replace);
  } catch (cause) {
    // A cycle, or a getter that throws: the event matters more than its fields.
    return JSON.stringify({ ...head, unloggable: cause instanceof Error ? cause.message : "fields" });
  }
}

function renderError(error: Error, withStack: boolean): LogFields {
  const { code, cause } = error as { code?: unknown; cause?: unknown };
  return {
    name: error.name,
    message: error.message,
    ...(typeof code === "string" ? { code } : {}),
    ...(cause === undefined ? {} : { cause }),
    ...(withStack ? { stack: error.stack } : {}),
  };
}

const ENCODER = new TextEncoder();
/** A pipe that is writable takes that many bytes at once (`PIPE_BUF`, pipe(7)). */
const PIPE_BYTES = 4_096;
/** From that many bytes that wait for a reader on, further lines are dropped. */
const WAITING_BYTES_MAX = 2 ** 20;
/** How often a write is tried again, in milliseconds. */
const RETRY_MS = 100;
/** How long a process that ends waits for the reader, in milliseconds. */
const LAST_LINES_MS = 1_000;

/** The calls of the C library that a {@link LineWriter} needs. */
export interface OutputCalls {
  /**
   * Returns whether a write to a descriptor would be done or fail at once; waits for that, `waitMs` at most.
   */
  isWritable(fd: number, waitMs: number): boolean;
  /** Writes what a terminal takes at once. Returns how many bytes, or a negative error number. */
  writeToTerminal(fd: number, from: Uint8Array<ArrayBuffer>): number;
}

/**
 * Writes lines to standard output or standard error, at once if possible, but never waits for the reader: a
 * daemon must not stand still when its log collector does. Lines that a full pipe does not take are written
 * later, at the latest when the process ends. If there are too many, the next ones are dropped, and the line
 * `log.dropped` has their number.
 *
 * Makes one system call per line, so that lines of several processes on one pipe do not mix (up to PIPE_BUF).
 */
export class LineWriter {
  /** Why the last write has failed, if it has. */
  failure: Error | undefined;
  readonly #fd: number;
  readonly #isTerminal: boolean;
  readonly #calls: OutputCalls;
  readonly #clock: Clock;
  readonly #waiting: Uint8Array<ArrayBuffer>[] = [];
  #waitingBytes = 0;
  #dropped = 0;
  #retry: ReturnType<typeof setTimeout> | undefined;

  constructor(fd: number, calls: OutputCalls, clock: Clock) {
    this.#fd = fd;
    this.#isTerminal = isatty(fd);
    this.#calls = calls;
    this.#clock = clock;
    globalThis.addEventListener("unload", () => this.#flush(clock.now() + LAST_LINES_MS));
  }

  /** Writes a line now or later. Returns false when it is dropped. */
  write(line: string): boolean {
    if (this.#dropped > 0 || this.#waitingBytes >= WAITING_BYTES_MAX) {
      this.#dropped++;
      return false;
    }
    const bytes = ENCODER.encode(line);
    this.#waiting.push(bytes);
    this.#waitingBytes += bytes.length;
    this.#flush();
    return this.#waiting.length > 0 || this.failure === undefined;
  }

  /** Writes what the reader takes until `untilMs`; by default only what it takes at once. */
  #flush(untilMs = 0): void {
    clearTimeout(this.#retry);
    for (let line = this.#waiting[0]; line; line = this.#waiting[0]) {
      const waitMs = Math.max(0, untilMs - this.#clock.now());
      const written = this.#calls.isWritable(this.#fd, waitMs) ? this.#send(line) : 0;
      if (written === 0) {
        this.#retry = setTimeout(() => this.#flush(), RETRY_MS);
        return;
      }
      this.#waitingBytes -= written;
      if (written < line.length) this.#waiting[0] = line.subarray(written);
      else this.#waiting.shift();
    }
    if (this.#dropped === 0) return;
    const count = this.#dropped;
    this.#dropped = 0;
    createLog({ level: "error", write: (line) => this.write(line), clock: this.#clock })
      .error("log.dropped", { count });
    this.#flush(untilMs);
  }

  /**
   * Writes the start of a line, and returns how much. If it cannot be written (closed pipe, full disk), the
   * error must not end a daemon that has locks. So the line is dropped on purpose.
   */
  #send(line: Uint8Array<ArrayBuffer>): number {
    this.failure = undefined;
    // A terminal that is writable may have room for a single byte. That of another user cannot be opened.
    const taken = this.#isTerminal ? this.#calls.writeToTerminal(this.#fd, line) : -1;
    if (taken >= 0) return taken;
    try {
      return writeSync(this.#fd, line, 0, Math.min(line.length, PIPE_BYTES));
    } catch (error) {
      if (typeof (error as { code?: unknown }).code !== "string") throw error;
      this.failure = error as Error;
      return line.length;
    }
  }
}

const INTERVAL_MS = 1_000;
/** Number of kinds of lines that are counted separately; further ones are counted by their event alone. */
const KEYS_MAX = 100;

/** Writes a line. `count` is the number of lines that it stands for; absent for a single one. */
type Write = (repeated: { readonly count?: number }) => void;

/**
 * Throttles lines that clients can cause at will. Once a second, the first line is written at once, and the
 * others of that second as one line with their count.
 */
export class Throttle implements Disposable {
  readonly #lines = new Map<string, { count: number; write: Write }>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** Writes a line now or later; `by` is the client that caused it. */
  write(event: string, by: string, write: Write): void {
    const own = `${event} ${by}`;
    const key = this.#lines.size < KEYS_MAX || this.#lines.has(own) ? own : event;
    const line = this.#lines.get(key);
    if (line) {
      line.count++;
      line.write = write;
      return;
    }
    this.#lines.set(key, { count: 0, write });
    this.#timer ??= setTimeout(() => this.flush(), INTERVAL_MS);
    write({});
  }

  /**
   * Writes the lines that were only counted. A client that caused none since the last flush may write at once
   * again.
   */
  flush(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    for (const [key, line] of [...this.#lines]) {
      const { count } = line;
      line.count = 0;
      if (count > 0) line.write({ count });
      else this.#lines.delete(key);
    }
    if (this.#lines.size > 0) this.#timer = setTimeout(() => this.flush(), INTERVAL_MS);
  }

  [Symbol.dispose](): void {
    this.flush();
    clearTimeout(this.#timer);
  }
}

/** Returns a log that throttles each event separately; by default only warnings and errors. */
export function throttledLog(
  log: Log,
  throttle: Throttle,
  isThrottled = (_event: string, level: LogLevel): boolean => level !== "info",
): Log {
  const at = (level: LogLevel) => (event: string, fields: LogFields = {}) => {
    if (!isThrottled(event, level)) return log[level](event, fields);
    throttle.write(event, "", (repeated) => log[level](event, { ...fields, ...repeated }));
  };
  return { ...log, info: at("info"), warn: at("warn"), error: at("error") };
}
