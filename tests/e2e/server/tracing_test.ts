// Checks the spans that a daemon exports to a test collector, as OTLP/HTTP JSON.
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { connect } from "../../../mod.ts";
import { startDaemonProcess } from "../../support/daemon/daemon.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { eventually } from "../../support/eventually.ts";
import { startWebhook } from "../../support/daemon/webhook.ts";

interface SpanMessage {
  readonly traceId: string;
  readonly spanId: string;
  readonly parentSpanId: string;
  readonly name: string;
  readonly attributes: readonly { readonly key: string; readonly value: Readonly<Record<string, unknown>> }[];
  readonly links: readonly { readonly traceId: string; readonly spanId: string }[];
}

interface TracesMessage {
  readonly resourceSpans: readonly {
    readonly scopeSpans: readonly { readonly spans: readonly SpanMessage[] }[];
  }[];
}

/** Starts a collector that records the spans it receives. */
function startCollector(): AsyncDisposable & {
  readonly url: string;
  readonly spans: readonly SpanMessage[];
} {
  const spans: SpanMessage[] = [];
  const server = Deno.serve({ hostname: "127.0.0.1", port: 0, onListen() {} }, async (request) => {
    const text = await request.text();
    if (new URL(request.url).pathname === "/v1/traces") {
      const message: TracesMessage = JSON.parse(text);
      spans.push(
        ...message.resourceSpans.flatMap(({ scopeSpans }) => scopeSpans.flatMap((scope) => scope.spans)),
      );
    }
    return Response.json({});
  });
  return {
    url: `http://127.0.0.1:${server.addr.port}`,
    spans,
    [Symbol.asyncDispose]: () => server.shutdown(),
  };
}

function attributesOf(span: SpanMessage | undefined): Record<string, unknown> {
  return Object.fromEntries(span?.attributes.map(({ key, value }) => [key, Object.values(value)[0]]) ?? []);
}

Deno.test("tracing exports linked wait and hold spans without lock names", async () => {
  await using collector = startCollector();
  await using daemon = await startDaemonProcess({
    flags: ["--metric-classes", "job/=jobs"],
    environment: {
      OTEL_DENO: "true",
      OTEL_EXPORTER_OTLP_ENDPOINT: collector.url,
      OTEL_EXPORTER_OTLP_PROTOCOL: "http/json",
      OTEL_BSP_SCHEDULE_DELAY: "20",
    },
  });
  await using client = await connect(daemon.url);
  const lock = await client.acquire("job/secret");
  const waiting = client.acquire("job/secret", { mode: "PR" });
  equal(await client.tryAcquire("job/secret"), null);
  await lock.release();
  await (await waiting).release();
  const find = (name: string, mode: string, result?: string) =>
    collector.spans.find((span) => {
      const attributes = attributesOf(span);
      return span.name === name && attributes["lock.mode"] === mode &&
        (result === undefined || attributes["lock.result"] === result);
    });
  const held = await eventually("the span of the first hold", () => find("lock.hold", "EX"));
  const wait = await eventually("the span of the wait", () => find("lock.wait", "PR"));
  const refused = await eventually("the span of the refusal", () => find("lock.wait", "EX", "busy"));
  const second = await eventually("the span of the second hold", () => find("lock.hold", "PR"));
  deepEqual(attributesOf(held), {
    "lock.class": "jobs",
    "lock.names": "1",
    "lock.mode": "EX",
    "lock.end": "released",
  });
  equal(attributesOf(wait)["lock.result"], "granted");
  deepEqual(wait.links.map(({ spanId }) => spanId), [held.spanId]);
  deepEqual(refused.links.map(({ spanId }) => spanId), [held.spanId]);
  deepEqual(second.links.map(({ spanId }) => spanId), [wait.spanId]);
  ok(!JSON.stringify(collector.spans).includes("secret"));
});

Deno.test("an HTTP lock joins the trace of its request", async () => {
  await using collector = startCollector();
  await using daemon = await startDaemonProcess({
    environment: {
      OTEL_DENO: "true",
      OTEL_EXPORTER_OTLP_ENDPOINT: collector.url,
      OTEL_EXPORTER_OTLP_PROTOCOL: "http/json",
      OTEL_BSP_SCHEDULE_DELAY: "20",
    },
  });
  const traceId = "0af7651916cd43dd8448eb211c80319c";
  const response = await fetch(`http://127.0.0.1:${daemon.httpPort}/v1/locks`, {
    method: "POST",
    headers: { "content-type": "application/json", traceparent: `00-${traceId}-b7ad6b7169203331-01` },
    body: JSON.stringify({ name: "a" }),
  });
  equal(response.status, 201, await response.text());
  const wait = await eventually(
    "the span of the wait",
    () => collector.spans.find(({ name }) => name === "lock.wait"),
  );
  equal(wait.traceId, traceId);
});

Deno.test("[I-26] the spans of HTTP requests contain no key and no lock name", async () => {
  await using collector = startCollector();
  await using daemon = await startDaemonProcess({
    flags: ["--api-key", "secret-api-key"],
    environment: {
      OTEL_DENO: "true",
      OTEL_EXPORTER_OTLP_ENDPOINT: collector.url,
      OTEL_EXPORTER_OTLP_PROTOCOL: "http/json",
      OTEL_BSP_SCHEDULE_DELAY: "20",
    },
  });
  const rest = new RestPeer(daemon);
  const lines = [
    "GET /releaseLock/secret-name/secret-key?auth=secret-api-key",
    "DELETE /releaselock?lockname=secret-name&token=secret-key&auth=secret-api-key",
    "DELETE /v1/locks/secret-id.1",
    "GET /secret-typo",
  ];
  for (const line of lines) await rest.request(line);
  await (await connect(`${daemon.webSocketUrl}?key=secret-key`)).close();
  const requestSpans = () => collector.spans.filter(({ name }) => !name.startsWith("lock."));
  await eventually("every request has a span", () => requestSpans().length > lines.length);
  ok(!JSON.stringify(collector.spans).includes("secret"), JSON.stringify(requestSpans().map(attributesOf)));
  const paths = requestSpans().slice(0, lines.length).map((span) => attributesOf(span)["url.path"]);
  deepEqual(paths, ["/releaseLock", "/releaselock", "/v1/locks", "/"]);
});

Deno.test("traces do not contain the URL of --notify-url, even if a request fails", async () => {
  await using collector = startCollector();
  const statuses = [503, 200];
  await using webhook = startWebhook(() => statuses.shift()!);
  await using daemon = await startDaemonProcess({
    flags: ["--notify-url", webhook.url],
    environment: {
      OTEL_DENO: "true",
      OTEL_EXPORTER_OTLP_ENDPOINT: collector.url,
      OTEL_EXPORTER_OTLP_PROTOCOL: "http/json",
      OTEL_BSP_SCHEDULE_DELAY: "20",
    },
  });
  await using client = await connect(daemon.url);
  await rejects(client.once("job", { every: "1h" }, () => Promise.reject(new Error("failed"))), /failed/);
  await webhook.received(2);
  // If Deno stops exporting these spans, `fetchSecretUrl` is no longer needed.
  const requestSpans = () => collector.spans.filter(({ name }) => !name.startsWith("lock."));
  await eventually("both webhook requests have a span", () => requestSpans().length === 2);
  ok(!JSON.stringify(collector.spans).includes("secret"));
});
