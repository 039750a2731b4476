/**
 * Takes the README screenshots of the web UI: a chain of waiters, and an incident. For the first, the
 * clock is fast-forwarded to produce minutes of statistics in a second.
 *
 * ```sh
 * deno task pictures
 * ```
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { type Client, connect } from "../mod.ts";
import type { Clock } from "../server/runtime/clock.ts";
import { STATISTICS_STEP_MS } from "../server/observe/statistics.ts";
import { findChromium, openBrowser } from "../tests/clients/typescript/runtimes/browser.ts";
import { startDaemon } from "../tests/support/daemon/daemon.ts";
import { eventually } from "../tests/support/eventually.ts";
import { simulateIncident } from "../tests/support/faults/incident.ts";
import { Visit } from "../tests/e2e/web/visit.ts";

const FOLDER = fileURLToPath(new URL("../docs/pictures/", import.meta.url));
const SIZE = { width: 1_200, height: 900 };
/** WebP quality in percent, high enough to keep text sharp. */
const QUALITY = 80;
/** Pixels below the table of locks. */
const MARGIN = 16;
const MINUTE_MS = 60_000;
/** How long ago the scene begins. */
const SCENE_MS = 13 * MINUTE_MS;

/** Starts in the past and is advanced manually to the present. */
class SceneClock implements Clock {
  #behindMs = SCENE_MS;

  now(): number {
    return performance.now() + SCENE_MS - this.#behindMs;
  }

  wallMs(): number {
    return Date.now() - this.#behindMs;
  }

  move(ms: number): void {
    this.#behindMs = Math.max(0, this.#behindMs - ms);
  }
}

interface ScriptedRequest {
  /** Time before the screenshot. */
  readonly minutesAgo: number;
  readonly client: string;
  readonly host: string;
  readonly name: string;
  readonly reason: string;
  readonly labels?: Readonly<Record<string, string>>;
  readonly mode?: "PR";
}

/** The acquire requests, in chronological order. */
const REQUESTS: readonly ScriptedRequest[] = [
  {
    minutesAgo: 12.4,
    client: "migration",
    host: "db1",
    name: "database/main",
    reason: "adding an index to invoices",
    labels: { contact: "anna@example.org" },
  },
  { minutesAgo: 11.8, client: "deploy-318", host: "ci4", name: "deploy/web", reason: "release 4.2" },
  { minutesAgo: 11.3, client: "deploy-318", host: "ci4", name: "database/main", reason: "release 4.2" },
  { minutesAgo: 9.5, client: "worker-2", host: "app2", name: "mailing/december", reason: "newsletter" },
  { minutesAgo: 8.2, client: "deploy-319", host: "ci5", name: "deploy/web", reason: "hotfix for the login" },
  { minutesAgo: 7.1, client: "backup", host: "db2", name: "nightly-backup", reason: "nightly backup" },
  { minutesAgo: 6.9, client: "backup", host: "db2", name: "database/main", reason: "nightly backup" },
  { minutesAgo: 5.2, client: "reports", host: "app1", name: "report/2026-11", reason: "monthly report" },
  { minutesAgo: 3.6, client: "search", host: "app3", name: "catalogue", reason: "reindexing", mode: "PR" },
  { minutesAgo: 2.7, client: "deploy-320", host: "ci4", name: "deploy/web", reason: "release 4.3" },
  { minutesAgo: 1.4, client: "billing-1", host: "app1", name: "invoice/42", reason: "sending a reminder" },
  { minutesAgo: 0.6, client: "billing-2", host: "app2", name: "invoice/57", reason: "crediting a return" },
];

if (import.meta.main) {
  const chromium = findChromium();
  if (chromium === undefined) throw new Error("Screenshots require Chromium. Install it and retry.");
  await drawLocks(chromium);
  await drawHistory(chromium);
}

async function drawLocks(chromium: string): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const clock = new SceneClock();
  const daemon = stack.use(
    await startDaemon({ flags: ["--heartbeat", "0ms", "--server-name", "locks.example.org"], clock }),
  );
  const worker = stack.use(await connect(daemon.url, { name: "billing-3", host: "app3", pid: 1_977 }));
  let invoice = 60;
  const work = async () => await worker.request(`invoice/${++invoice}`, () => Promise.resolve());
  for await (const step of play({ url: daemon.url, clock, stack })) {
    for (let count = step % 7 % 4; count > 0; count--) await work();
    daemon.statistics.sample();
  }
  await using browser = await openBrowser(chromium);
  for (const colorScheme of ["light", "dark"] as const) {
    const page = await browser.newPage();
    await page.setViewportSize(SIZE);
    await page.emulateMedia({ colorScheme });
    await page.goto(`http://127.0.0.1:${daemon.httpPort}/`);
    await page.locator("#numbers .curve[d^=M]").first().waitFor();
    await work();
    await work();
    await page.locator("#feed-rows > li:nth-child(4)").waitFor();
    const locks = await page.locator("#locks").boundingBox();
    const height = Math.ceil((locks?.y ?? 0) + (locks?.height ?? 0) + MARGIN);
    await capture(page, `page-${colorScheme}`, { x: 0, y: 0, width: SIZE.width, height });
    await page.close();
  }
}

async function drawHistory(chromium: string): Promise<void> {
  await using incident = await simulateIncident(1_000);
  await using browser = await openBrowser(chromium);
  for (const colorScheme of ["light", "dark"] as const) {
    const hash = "#view=history&name=ledger/eu";
    const { page } = await Visit.open(browser, incident.daemon.httpPort, { ...SIZE, colorScheme, hash });
    await page.locator("#timeline .mark.lost").last().hover();
    await capture(page, `history-${colorScheme}`, (await page.locator("#timeline-card").boundingBox())!);
  }
}

/** Uses CDP because Playwright cannot write WebP, which is a third of the size. */
async function capture(
  page: Visit["page"],
  name: string,
  box: Record<"x" | "y" | "width" | "height", number>,
): Promise<void> {
  const session = await page.context().newCDPSession(page);
  const options = { format: "webp", quality: QUALITY, clip: { ...box, scale: 2 } } as const;
  const { data } = await session.send("Page.captureScreenshot", options);
  Deno.writeFileSync(`${FOLDER}${name}.webp`, Uint8Array.fromBase64(data));
}

interface Scene {
  readonly url: string;
  readonly clock: SceneClock;
  /** Closes the clients. */
  readonly stack: AsyncDisposableStack;
}

/** Sends each request at its scheduled time, and yields a step number after each clock advance. */
async function* play({ url, clock, stack }: Scene): AsyncGenerator<number> {
  const clients = new Map<string, Client>();
  const requests = [...REQUESTS];
  for (let leftMs = SCENE_MS; leftMs > 0; leftMs -= STATISTICS_STEP_MS) {
    clock.move(STATISTICS_STEP_MS);
    for (
      let request = requests[0];
      request && request.minutesAgo * MINUTE_MS >= leftMs;
      request = requests[0]
    ) {
      requests.shift();
      const { client: name, host, name: lock, minutesAgo: _, ...options } = request;
      const pid = 2_000 + 373 * clients.size;
      const client = clients.get(name) ?? stack.use(await connect(url, { name, host, pid }));
      clients.set(name, client);
      const before = await client.who(lock);
      // Pending requests reject when their client closes.
      client.acquire(lock, options).catch(() => {});
      await eventually("the request reaches the daemon", async () => {
        const { held, waiting } = await client.who(lock);
        return held.length + waiting.length > before.held.length + before.waiting.length;
      });
    }
    yield leftMs / STATISTICS_STEP_MS;
  }
}
