/**
 * The environment for a suite run: a daemon, a port that never responds, and a control server. The control
 * server serves the browser page, and lets test cases create relays that can be disconnected and
 * extra daemons on the same directory.
 *
 * ```text
 * GET    /                              the page
 * GET    /worker.js                     the renewal worker's script
 * POST   /relays?transport=tcp          {"id":1,"url":"distrilock://127.0.0.1:40123"}
 * POST   /relays/1/cut                  drops the relay's current connections
 * DELETE /relays/1                      stops the relay
 * POST   /daemons?transport=websocket   {"id":2,"url":"ws://127.0.0.1:40321/v1/ws"}
 * DELETE /daemons/2                     stops the daemon
 * ```
 *
 * @module
 */
import { createServer, type Server, type Socket } from "node:net";
import {
  type DaemonAddress,
  startDaemon,
  startDaemonProcess,
  temporaryDirectory,
  WITHOUT_FFI,
} from "../../../support/daemon/daemon.ts";
import { Relay } from "../../../support/faults/relay.ts";
import type { Setting, TransportName } from "./suite/fixture.ts";

/** A running test environment, closed on disposal. */
export interface Host extends AsyncDisposable {
  /** URL of the browser test page. */
  readonly pageUrl: string;
  /** Returns the suite configuration for a transport. */
  setting(transport: TransportName): Setting;
}

/** Scripts served to browsers. */
export interface Scripts {
  /** The page's script. */
  readonly page: string;
  /** The renewal worker's script. */
  readonly worker: string;
}

/** Starts the test environment. */
export async function openHost(
  scripts: Scripts = { page: "", worker: "" },
  { withoutFfi = false } = {},
): Promise<Host> {
  await using stack = new AsyncDisposableStack();
  const directory = stack.use(temporaryDirectory());
  const mute = stack.use(await openMutePort());
  const resources = stack.use(new CaseResources(directory.path));
  const http = stack.adopt(servePage(resources, scripts), (server) => server.shutdown());
  const origin = `http://127.0.0.1:${http.addr.port}`;
  const hostUrl = `${origin}/`;
  // The page is of another origin than the daemons.
  resources.flags = ["--allow-origin", origin, ...withoutFfi ? ["--no-lock-files"] : []];
  const daemon = resources.daemon = stack.use(
    await startDaemonProcess({
      directory: directory.path,
      flags: resources.flags,
      permissions: withoutFfi ? WITHOUT_FFI : [],
    }),
  );
  const parts = stack.move();
  return {
    pageUrl: hostUrl,
    setting: (transport) => ({
      transport,
      url: urlOf(daemon, transport),
      muteUrl: `${transport === "tcp" ? "distrilock" : "ws"}://127.0.0.1:${mute.port}`,
      hostUrl,
      withoutFfi,
      ...(scripts.worker === "" ? {} : { worker: `${hostUrl}worker.js` }),
    }),
    [Symbol.asyncDispose]: () => parts.disposeAsync(),
  };
}

/** The relays and daemons created by test cases. */
class CaseResources implements AsyncDisposable {
  /** Flags for new daemons. */
  flags: readonly string[] = [];
  /** The daemon that relays forward to. */
  daemon: DaemonAddress | undefined;
  readonly #directory: string;
  readonly #relays = new Map<number, Relay>();
  readonly #daemons = new Map<number, AsyncDisposable>();
  #lastId = 0;

  constructor(directory: string) {
    this.#directory = directory;
  }

  /** Handles a control request. Returns undefined for an unknown route. */
  async handle(method: string, { pathname, searchParams }: URL): Promise<Response | undefined> {
    const [, kind, id, verb] = pathname.split("/");
    const transport = searchParams.get("transport") === "tcp" ? "tcp" : "websocket";
    switch (`${method} ${kind}${verb === undefined ? "" : ` ${verb}`}`) {
      case "POST relays":
        return Response.json(await this.#openRelay(transport));
      case "POST relays cut":
        this.#relays.get(Number(id))?.cut();
        return new Response(null, { status: 204 });
      case "DELETE relays":
        this.#relays.get(Number(id))?.[Symbol.dispose]();
        return new Response(null, { status: 204 });
      case "POST daemons":
        return Response.json(await this.#startDaemon(transport));
      case "DELETE daemons":
        await this.#daemons.get(Number(id))?.[Symbol.asyncDispose]();
        return new Response(null, { status: 204 });
      default:
        return undefined;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const relay of this.#relays.values()) relay[Symbol.dispose]();
    await Promise.all([...this.#daemons.values()].map((daemon) => daemon[Symbol.asyncDispose]()));
  }

  async #openRelay(transport: TransportName): Promise<{ readonly id: number; readonly url: string }> {
    const { tcpPort, httpPort } = this.daemon!;
    const relay = await Relay.open(transport === "tcp" ? tcpPort : httpPort);
    const id = ++this.#lastId;
    this.#relays.set(id, relay);
    const url = new URL(urlOf(this.daemon!, transport));
    url.port = String(relay.port);
    return { id, url: url.href };
  }

  async #startDaemon(transport: TransportName): Promise<{ readonly id: number; readonly url: string }> {
    const daemon = await startDaemon({ directory: this.#directory, flags: this.flags });
    const id = ++this.#lastId;
    this.#daemons.set(id, daemon);
    return { id, url: urlOf(daemon, transport) };
  }
}

function urlOf({ url, webSocketUrl }: DaemonAddress, transport: TransportName): string {
  return transport === "tcp" ? url : webSocketUrl;
}

/** A page needs cross-origin isolation to share memory with its workers. */
const ISOLATED = {
  "cross-origin-opener-policy": "same-origin",
  "cross-origin-embedder-policy": "require-corp",
};

function servePage(resources: CaseResources, { page, worker }: Scripts): Deno.HttpServer<Deno.NetAddr> {
  const html = `<!doctype html><title>suite</title><script>${page}</script>`;
  const show = (text: string, type: string) =>
    new Response(text, { headers: { "content-type": type, ...ISOLATED } });
  return Deno.serve({ hostname: "127.0.0.1", port: 0, onListen() {} }, async ({ method, url }) => {
    const address = new URL(url);
    if (method === "GET" && address.pathname === "/") return show(html, "text/html");
    if (method === "GET" && address.pathname === "/worker.js") return show(worker, "text/javascript");
    return await resources.handle(method, address) ?? new Response(null, { status: 404 });
  });
}

/** Opens a port that accepts connections and never responds. */
function openMutePort(): Promise<{ readonly port: number } & Disposable> {
  const sockets = new Set<Socket>();
  const server: Server = createServer((socket) => {
    sockets.add(socket);
    // Ignore errors on abandoned connections.
    socket.on("error", () => {}).on("close", () => sockets.delete(socket)).resume();
  });
  const dispose = () => {
    server.close();
    for (const socket of sockets) socket.destroy();
  };
  return new Promise((resolve, reject) => {
    server.once("error", reject);
    server.listen(0, "127.0.0.1", () => {
      const { port } = server.address() as { port: number };
      resolve({ port, [Symbol.dispose]: dispose });
    });
  });
}
