// Spans on a real store, with a recording tracer. tests/e2e/server/tracing_test.ts covers the real exporter.
import { deepEqual, equal } from "node:assert/strict";
import type { AttributeValue, Context, Link, Span, SpanOptions } from "@opentelemetry/api";
import { NameClasses } from "../../../../server/observe/name_classes.ts";
import { Tracing } from "../../../../server/observe/tracing.ts";
import { RecordingListener, SessionFixture } from "../../../support/daemon/session_fixture.ts";

interface RecordedSpan {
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

  #start(name: string, { attributes = {}, links = [] }: SpanOptions = {}, parent?: Context): Span {
    const linked = links.map(({ context }: Link) => context.spanId);
    const recorded = {
      name,
      parent,
      links: linked,
      attributes: { ...attributes },
      failed: false,
      ended: false,
    };
    const spanId = String(this.spans.push(recorded));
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

function setUp(): { recorder: RecordingTracer; fixture: SessionFixture; dispose: () => void } {
  const recorder = new RecordingTracer();
  const fixture = new SessionFixture();
  fixture.store.table.observe(recorder.tracing);
  return { recorder, fixture, dispose: () => fixture[Symbol.dispose]() };
}

Deno.test("Tracing parents both spans to the context of the request", () => {
  const { recorder, fixture, dispose } = setUp();
  const [one, two] = [fixture.open(new RecordingListener()), fixture.open(new RecordingListener())];
  fixture.acquire(one, 1, { name: "job/7" });
  const parent = recorder.active = { name: "a request with a traceparent" } as unknown as Context;
  fixture.acquire(two, 1, { name: "job/7" });
  recorder.active = { name: "something else" } as unknown as Context;
  one.execute({ id: 2, op: "release", lock: 1 });
  const [wait, hold] = recorder.spans.slice(2);
  deepEqual([wait?.name, wait?.parent, hold?.name, hold?.parent], ["lock.wait", parent, "lock.hold", parent]);
  deepEqual([wait?.links, hold?.links], [["2"], ["3"]]);
  deepEqual(wait?.attributes, {
    "lock.class": "jobs",
    "lock.names": 1,
    "lock.mode": "EX",
    "lock.result": "granted",
  });
  dispose();
});

Deno.test("Tracing ends every span with its outcome", () => {
  const { recorder, fixture, dispose } = setUp();
  const [one, two, admin] = [
    fixture.open(new RecordingListener()),
    fixture.open(new RecordingListener()),
    fixture.open(new RecordingListener()),
  ];
  fixture.acquire(one, 1, { ttlMs: 1_000 });
  fixture.acquire(two, 1, { waitMs: 0 });
  fixture.acquire(two, 2, { waitMs: 500 });
  fixture.pass(500);
  fixture.pass(500);
  fixture.acquire(two, 3);
  fixture.acquire(admin, 1);
  two.execute({ id: 4, op: "convert", lock: 3, mode: "PR", wait: 0 });
  two.execute({ id: 5, op: "release", lock: 3 });
  admin.execute({ id: 2, op: "cancel", request: 1 });
  fixture.acquire(one, 2);
  fixture.acquire(two, 6);
  one.end();
  two.end();
  const summaries = recorder.spans.map(({ name, attributes, failed, ended }) => {
    const end = attributes["lock.result"] ?? attributes["lock.end"];
    return `${name} ${attributes["lock.mode"]} ${end}${failed ? " failed" : ""}${ended ? "" : " open"}`;
  });
  deepEqual(summaries, [
    "lock.wait EX granted",
    "lock.hold EX expired failed",
    "lock.wait EX busy failed",
    "lock.wait EX timeout failed",
    "lock.wait EX granted",
    "lock.hold PR released",
    "lock.wait EX granted",
    "lock.hold EX released",
    "lock.wait EX granted",
    "lock.hold EX session failed",
    "lock.wait EX granted",
    "lock.hold EX session failed",
  ]);
  equal(recorder.tracing.size, 0);
  dispose();
});
