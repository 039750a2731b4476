/**
 * OpenTelemetry spans for lock waits and holds, exported by Deno (`OTEL_DENO=true`). For HTTP requests, the
 * `traceparent` header sets the parent span. The OpenTelemetry API is loaded only if tracing is enabled.
 *
 * ```text
 *   requested ──lock.wait──▶ granted ──lock.hold──▶ released, lost, …
 * ```
 *
 * A wait span links to the hold that initially blocked it, and a hold span links to its own wait. Like
 * metrics, spans never contain lock names.
 *
 * Sources: https://docs.deno.com/runtime/fundamentals/open_telemetry/, https://www.w3.org/TR/trace-context/
 *
 * @module
 */
import type { Context, ContextAPI, Link, Span, SpanContext, Tracer } from "@opentelemetry/api";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import type { Observer } from "../session/sessions.ts";
import type { Acquire, Effect, SessionId } from "../lock/commands.ts";
import { NameClasses, type NameClassRule } from "./name_classes.ts";
import { resultOf } from "./counters.ts";

/** The subset of the OpenTelemetry API that this module uses. */
export interface TracingApi {
  readonly tracer: Pick<Tracer, "startSpan">;
  readonly context: Pick<ContextAPI, "active">;
  /** Runs `work` with `parent` as the active span. */
  readonly within: <T>(parent: SpanContext, work: () => T) => T;
}

/**
 * Implementations of the API register under this symbol, see `api/src/internal/global-utils.ts` of
 * OpenTelemetry.
 */
const API_SYMBOL = Symbol.for("opentelemetry.js.api.1");
/** `SpanStatusCode.ERROR`. */
const ERROR = { code: 2 } as const;

/** Loads the OpenTelemetry API, or returns undefined if tracing is disabled. */
export async function loadTracing(rules: readonly NameClassRule[]): Promise<Tracing | undefined> {
  if (!(API_SYMBOL in globalThis)) return undefined;
  const { trace, context } = await import("@opentelemetry/api");
  const tracer = trace.getTracer("distrilock", SOFTWARE_VERSION);
  const within: TracingApi["within"] = (parent, work) =>
    context.with(trace.setSpanContext(context.active(), parent), work);
  return new Tracing({ tracer, context, within }, new NameClasses(rules));
}

/**
 * Like `fetch`, but keeps the URL out of the traces.
 *
 * A runtime workaround: Deno 2.9 records the URL of every `fetch` in a span, and has no way to opt out. It
 * starts that span before it reads the request's options, and adds the URL afterwards. A getter can therefore
 * end the span while it is still empty.
 */
export async function fetchSecretUrl(url: string, init: RequestInit): Promise<Response> {
  const { trace } = await import("@opentelemetry/api");
  return await fetch(url, {
    ...init,
    get method() {
      trace.getActiveSpan()?.end();
      return init.method ?? "GET";
    },
  });
}

/** Version 0, trace, parent, flags: https://www.w3.org/TR/trace-context/#traceparent-header */
const TRACE_PARENT = /^00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})$/;

interface Traced {
  readonly names: readonly string[];
  readonly attributes: { readonly "lock.class": string; readonly "lock.names": number };
  readonly mode: string;
  readonly parent: Context;
  readonly wait: Span;
  hold: Span | undefined;
}

/** Makes spans for the waits and holds that it observes. */
export class Tracing implements Observer {
  readonly #api: TracingApi;
  readonly #classes: NameClasses;
  readonly #traced = new Map<SessionId, Map<number, Traced>>();
  /** The hold span of each name's most recent holder. */
  readonly #holds = new Map<string, SpanContext>();

  constructor(api: TracingApi, classes: NameClasses) {
    this.#api = api;
    this.#classes = classes;
  }

  /** The number of open spans. */
  get size(): number {
    return [...this.#traced.values()].reduce((sum, { size }) => sum + size, 0);
  }

  /** Runs `work` within the trace named by the request's `traceparent` header, if any. */
  continue<T>(headers: Headers, work: () => T): T {
    const [, traceId, spanId, flags = ""] = TRACE_PARENT.exec(headers.get("traceparent") ?? "") ?? [];
    if (traceId === undefined || spanId === undefined) return work();
    const parent = { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true };
    return this.#api.within(parent, work);
  }

  onAcquire({ session, request, names, mode }: Acquire): void {
    const ofSession = this.#traced.get(session) ?? new Map<number, Traced>();
    if (ofSession.has(request)) return;
    const parent = this.#api.context.active();
    const className = this.#classes.names[this.#classes.of(names[0] ?? "")] ?? "";
    const attributes = { "lock.class": className, "lock.names": names.length };
    const links: Link[] = names.flatMap((name) => this.#holds.get(name) ?? []).map((context) => ({
      context,
    }));
    const options = { attributes: { ...attributes, "lock.mode": mode }, links };
    const wait = this.#api.tracer.startSpan("lock.wait", options, parent);
    this.#traced.set(
      session,
      ofSession.set(request, { names, attributes, mode, parent, wait, hold: undefined }),
    );
  }

  onConvert(): void {}

  /** Restored requests are not traced: their spans belonged to the previous daemon. */
  onRestore(): void {}

  onEffect(effect: Effect): void {
    const { session } = effect;
    switch (effect.type) {
      case "granted":
        return this.#startHold(this.#traced.get(session)?.get(effect.request));
      case "refused":
        return this.#failWait(session, effect.request, resultOf(effect.code));
      case "converted":
        this.#traced.get(session)?.get(effect.lock)?.hold?.setAttribute("lock.mode", effect.mode);
        return;
      case "released":
        return this.#endHold(session, effect.lock, "released");
      case "cancelled":
        return effect.was === "held" ? this.#endHold(session, effect.target, "cancelled") : undefined;
      case "lost":
        return this.#endHold(session, effect.lock, effect.reason);
    }
  }

  onSessionEnd(session: SessionId): void {
    for (const [request, { hold }] of [...this.#traced.get(session) ?? []]) {
      if (hold) this.#endHold(session, request, "session");
      else this.#failWait(session, request, "session_ended");
    }
    this.#traced.delete(session);
  }

  #startHold(traced: Traced | undefined): void {
    if (!traced || traced.hold) return;
    const { wait, parent, attributes, mode, names } = traced;
    wait.setAttribute("lock.result", "granted").end();
    const links = [{ context: wait.spanContext() }];
    traced.hold = this.#api.tracer.startSpan(
      "lock.hold",
      { attributes: { ...attributes, "lock.mode": mode }, links },
      parent,
    );
    for (const name of names) this.#holds.set(name, traced.hold.spanContext());
  }

  #failWait(session: SessionId, request: number, result: string): void {
    const traced = this.#traced.get(session)?.get(request);
    if (!traced || traced.hold) return;
    this.#traced.get(session)?.delete(request);
    traced.wait.setAttribute("lock.result", result).setStatus(ERROR).end();
  }

  /** Ends the request's hold span, if it has one. */
  #endHold(session: SessionId, request: number, end: string): void {
    const traced = this.#traced.get(session)?.get(request);
    if (!traced?.hold) return;
    this.#traced.get(session)?.delete(request);
    traced.hold.setAttribute("lock.end", end);
    if (end !== "released" && end !== "cancelled") traced.hold.setStatus(ERROR);
    traced.hold.end();
    const { spanId } = traced.hold.spanContext();
    for (const name of traced.names) if (this.#holds.get(name)?.spanId === spanId) this.#holds.delete(name);
  }
}
