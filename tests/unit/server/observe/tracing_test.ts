// Spans on a real store, with a recording tracer. tests/e2e/server/tracing_test.ts covers the real exporter.
import { deepEqual, equal } from "node:assert/strict";
import type { AttributeValue, Context, Link, Span, SpanOptions } from "@opentelemetry/api";
import { NameClasses } from "../../../../server/observe/name_classes.ts";
import { Tracing } from "../../../../server/observe/tracing.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";

interface RecordedSpan {
  readonly id: string;
  readonly name: string;
  readonly parent: Context | undefined;
  readonly links: readonly string[];
  readonly attributes: Record<string, AttributeValue | undefined>;
  failed: boolean;
  ended: boolean;
}

/** A tracer whose spans are in `spans`; the active context is `active`. */
class RecordingTracer {
  readonly spans: RecordedSpan[] = [];
  active = { name: "none" } as unknown as Context;
  readonly tracing = new Tracing({
    tracer: { startSpan: (name, options, parent) => this.#start(name, options, parent) },
    context: { active: () => this.active },
    within: (_parent, work) => work(),
  }, new NameClasses([{ prefix: "job/", className: "jobs" }]));

  constructor({ table }: SessionFixture) {
    table.observe(this.tracing);
  }

  /** Describes each span by its name, mode and outcome. */
  summaries(): string[] {
    return this.spans.map(({ name, attributes, failed, ended }) => {
      const outcome = attributes["lock.result"] ?? attributes["lock.end"];
      return `${name} ${attributes["lock.mode"]} ${outcome}${failed ? " failed" : ""}${ended ? "" : " open"}`;
    });
  }

  #start(name: string, { attributes = {}, links = [] }: SpanOptions = {}, parent?: Context): Span {
    const linked = links.map(({ context }: Link) => context.spanId);
    const spanId = `span ${this.spans.length}`;
    const recorded = {
      id: spanId,
      name,
      parent,
      links: linked,
      attributes: { ...attributes },
      failed: false,
      ended: false,
    };
    this.spans.push(recorded);
    const span = {
      spanContext: () => ({ traceId: "t", spanId, traceFlags: 1 }),
      setAttribute(key: string, value: AttributeValue) {
        recorded.attributes[key] = value;
        return span;
      },
      setStatus() {
        recorded.failed = true;
        return span;
      },
      end: () => recorded.ended = true,
    } as unknown as Span;
    return span;
  }
}

Deno.test("a request's context is the parent of its spans, which link to what preceded them", () => {
  using fixture = new SessionFixture();
  const tracer = new RecordingTracer(fixture);
  const holder = fixture.connect();
  const waiter = fixture.connect();
  const lock = holder.acquire("job/7");
  const blockingHold = tracer.spans.at(-1)!;

  const parent = tracer.active = { name: "a request with a traceparent" } as unknown as Context;
  waiter.acquire("job/7");
  const wait = tracer.spans.at(-1)!;
  tracer.active = { name: "something else" } as unknown as Context;
  holder.release(lock);
  const hold = tracer.spans.at(-1)!;

  equal(wait.name, "lock.wait");
  equal(wait.parent, parent);
  deepEqual(wait.links, [blockingHold.id]);
  deepEqual(wait.attributes, {
    "lock.class": "jobs",
    "lock.names": 1,
    "lock.mode": "EX",
    "lock.result": "granted",
  });
  equal(hold.name, "lock.hold");
  equal(hold.parent, parent);
  deepEqual(hold.links, [wait.id]);
});

Deno.test("the spans of refused waits and expired locks end as failed", () => {
  using fixture = new SessionFixture();
  const tracer = new RecordingTracer(fixture);
  const holder = fixture.connect();
  const waiter = fixture.connect();

  holder.acquire("x", { ttl: 1_000 });
  waiter.acquire("x", { wait: 0 });
  waiter.acquire("x", { wait: 500 });
  fixture.pass(500);
  fixture.pass(500);

  deepEqual(tracer.summaries(), [
    "lock.wait EX granted",
    "lock.hold EX expired failed",
    "lock.wait EX busy failed",
    "lock.wait EX timeout failed",
  ]);
  equal(tracer.tracing.size, 0);
});

Deno.test("a released or cancelled lock's span ends as released, in its final mode", () => {
  using fixture = new SessionFixture();
  const tracer = new RecordingTracer(fixture);
  const holder = fixture.connect();
  const waiter = fixture.connect();

  const converted = holder.acquire("x");
  const cancelled = waiter.acquire("x");
  holder.convert(converted, "PR");
  holder.release(converted);
  waiter.cancel(cancelled);

  deepEqual(tracer.summaries(), [
    "lock.wait EX granted",
    "lock.hold PR released",
    "lock.wait EX granted",
    "lock.hold EX released",
  ]);
  equal(tracer.tracing.size, 0);
});

Deno.test("the span of a lock that ends with its session ends as failed", () => {
  using fixture = new SessionFixture();
  const tracer = new RecordingTracer(fixture);
  const holder = fixture.connect();
  const waiter = fixture.connect();

  holder.acquire("x");
  waiter.acquire("x");
  for (const { session } of [holder, waiter]) fixture.sessions.end(session, { outcome: "disconnected" });

  deepEqual(tracer.summaries(), [
    "lock.wait EX granted",
    "lock.hold EX session failed",
    "lock.wait EX granted",
    "lock.hold EX session failed",
  ]);
  equal(tracer.tracing.size, 0);
});
