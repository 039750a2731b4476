/**
 * Structured logging, with one JSON object per line. Each line starts with `ts` (ISO 8601), `level` and
 * `event`, a stable dotted name for tools to match. Values are escaped, so they cannot inject line breaks.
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

/** A structured logger. */
export interface Log {
  debug(event: string, fields?: LogFields): void;
  info(event: string, fields?: LogFields): void;
  warn(event: string, fields?: LogFields): void;
  error(event: string, fields?: LogFields): void;
}

/** Options of {@link createLog}. */
export interface LogOptions {
  /** The minimum level to write. At `debug`, errors include their stack trace. */
  readonly level: LogLevel;
  /** Writes one line, including its terminator, in a single call. */
  readonly write: (line: string) => void;
  readonly clock: Pick<Clock, "wallMs">;
}

/**
 * Creates a logger.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * let out = "";
 * const log = createLog({ level: "info", write: (line) => out += line, clock: { wallMs: () => 0 } });
 * log.debug("lock.waits");
 * log.info("lock.granted", { name: "job" });
 * equal(out, '{"ts":"1970-01-01T00:00:00.000Z","level":"info","event":"lock.granted","name":"job"}\n');
 * ```
 */
export function createLog(options: LogOptions): Log {
  const minLevel = LOG_LEVELS.indexOf(options.level);
  const at = (level: LogLevel) => (event: string, fields: LogFields = {}): void => {
    if (LOG_LEVELS.indexOf(level) < minLevel) return;
    const head = { ts: new Date(options.clock.wallMs()).toISOString(), level, event };
    // The first spread fixes the key order. The last keeps `fields` from overriding the standard keys.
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

/** Characters that JSON leaves unescaped, but that can break a line, control a terminal or reorder text. */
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
    // A circular reference or a throwing getter. Log the event without its fields rather than lose it.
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
/** A writable pipe accepts this many bytes without blocking (`PIPE_BUF`, pipe(7)). */
const PIPE_BYTES = 4_096;
/** New lines are dropped once this many bytes are buffered. */
const BUFFER_BYTES_MAX = 2 ** 20;
/** The retry interval while the output is not writable. */
const RETRY_MS = 100;
/** How long an exiting process waits to flush buffered lines. */
const EXIT_FLUSH_MS = 1_000;

/** The calls of the C library that a {@link LineWriter} needs. */
export interface OutputCalls {
  /** Waits up to `waitMs` until a write to `fd` would not block, and returns whether that is the case. */
  isWritable(fd: number, waitMs: number): boolean;
  /** Writes to a terminal without blocking. Returns the number of bytes written, or a negative errno. */
  writeToTerminal(fd: number, from: Uint8Array<ArrayBuffer>): number;
}

/** The fallback without libc. A write then blocks while the pipe is full. */
export const BLOCKING_OUTPUT: OutputCalls = { isWritable: () => true, writeToTerminal: () => -1 };

/**
 * Writes lines to stdout or stderr without blocking, so that a stalled log collector cannot stall the daemon.
 * If the pipe is full, lines are buffered and retried, with a last attempt at exit. If the buffer fills up,
 * new lines are dropped and a `log.dropped` event reports how many.
 *
 * Each line up to PIPE_BUF is one system call, so processes that share a pipe do not interleave their output.
 */
export class LineWriter {
  /** The error from the last write, if it failed. */
  failure: Error | undefined;
  readonly #fd: number;
  readonly #isTerminal: boolean;
  readonly #calls: OutputCalls;
  readonly #clock: Clock;
  readonly #buffer: Uint8Array<ArrayBuffer>[] = [];
  #bufferedBytes = 0;
  #dropped = 0;
  #retry: ReturnType<typeof setTimeout> | undefined;

  constructor(fd: number, calls: OutputCalls, clock: Clock) {
    this.#fd = fd;
    this.#isTerminal = isatty(fd);
    this.#calls = calls;
    this.#clock = clock;
    globalThis.addEventListener("unload", () => this.#flush(clock.now() + EXIT_FLUSH_MS));
  }

  /** Writes or buffers a line. Returns false if the line was dropped. */
  write(line: string): boolean {
    if (this.#dropped > 0 || this.#bufferedBytes >= BUFFER_BYTES_MAX) {
      this.#dropped++;
      return false;
    }
    const bytes = ENCODER.encode(line);
    this.#buffer.push(bytes);
    this.#bufferedBytes += bytes.length;
    this.#flush();
    return this.#buffer.length > 0 || this.failure === undefined;
  }

  /** Writes buffered lines, blocking until `untilMs` at the latest. By default it does not block. */
  #flush(untilMs = 0): void {
    clearTimeout(this.#retry);
    for (let line = this.#buffer[0]; line; line = this.#buffer[0]) {
      const waitMs = Math.max(0, untilMs - this.#clock.now());
      const written = this.#calls.isWritable(this.#fd, waitMs) ? this.#send(line) : 0;
      if (written === 0) {
        this.#retry = setTimeout(() => this.#flush(), RETRY_MS);
        return;
      }
      this.#bufferedBytes -= written;
      if (written < line.length) this.#buffer[0] = line.subarray(written);
      else this.#buffer.shift();
    }
    if (this.#dropped === 0) return;
    const count = this.#dropped;
    this.#dropped = 0;
    createLog({ level: "error", write: (line) => this.write(line), clock: this.#clock })
      .error("log.dropped", { count });
    this.#flush(untilMs);
  }

  /**
   * Writes as much of a line as fits, and returns the bytes consumed. On a write error (closed pipe, full
   * disk) the line is deliberately dropped, because logging must not crash a daemon that holds locks.
   */
  #send(line: Uint8Array<ArrayBuffer>): number {
    this.failure = undefined;
    // A writable terminal may have room for only one byte, so it needs a non-blocking write. That requires
    // reopening the terminal, which fails if another user owns it. Then fall back to a plain write.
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
/** The number of (event, client) pairs tracked separately. Further pairs are grouped by event. */
const KEYS_MAX = 100;

/** Writes a line. `count` is set if the line summarizes that many suppressed lines. */
type Write = (repeated: { readonly count?: number }) => void;

/**
 * Rate-limits log lines that clients can trigger at will. The first occurrence is written immediately, and
 * repeats are summarized once per second with a count.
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

  /** Writes the summaries. Keys with no repeats are forgotten, so their next line is written immediately. */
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
