/**
 * A thin HTTP client for testing the REST API.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { eventually, within } from "../eventually.ts";

/** Untyped, because tests inspect bodies of any shape. */
export type RestBody = ReturnType<typeof JSON.parse>;

export interface RestResponse {
  readonly status: number;
  readonly headers: Headers;
  /** Parsed JSON, plain text, or undefined if empty. */
  readonly body: RestBody;
}

export interface RestOptions {
  readonly body?: unknown;
  readonly key?: string | undefined;
  readonly headers?: Readonly<Record<string, string>>;
  readonly signal?: AbortSignal;
}

/** A lock granted over HTTP. */
export interface RestGrant {
  readonly lock: string;
  readonly session: string;
  readonly key: string;
  readonly name: string;
  readonly token: number;
  readonly expires: number;
  readonly version: number;
  readonly [field: string]: RestBody;
}

/** Sends HTTP requests to one daemon. */
export class RestPeer {
  readonly #base: string;

  constructor({ httpPort }: { readonly httpPort: number }) {
    this.#base = `http://127.0.0.1:${httpPort}`;
  }

  /** Sends a request: `POST /v1/locks`. */
  async request(line: string, { body, key, headers = {}, signal }: RestOptions = {}): Promise<RestResponse> {
    const response = await this.open(line, { body, key, headers, ...(signal ? { signal } : {}) });
    const text = await response.text();
    const isJson = /json/.test(response.headers.get("content-type") ?? "");
    return {
      status: response.status,
      headers: response.headers,
      body: text === "" ? undefined : isJson ? JSON.parse(text) : text,
    };
  }

  /** Sends a request and returns the response without reading its body. */
  async open(line: string, { body, key, headers = {}, signal }: RestOptions = {}): Promise<Response> {
    const [method = "", path = ""] = line.split(" ");
    const isRaw = body === undefined || typeof body === "string" || body instanceof Uint8Array;
    return await within(
      line,
      fetch(this.#base + path, {
        method,
        headers: {
          ...(body === undefined ? {} : { "content-type": "application/json" }),
          ...(key === undefined ? {} : { "distrilock-key": key }),
          ...headers,
        },
        body: isRaw ? body as BodyInit | undefined ?? null : JSON.stringify(body),
        redirect: "manual",
        ...(signal ? { signal } : {}),
      }),
    );
  }

  /** Acquires a lock and asserts success. */
  async acquire(body: object, options: RestOptions = {}): Promise<RestGrant> {
    const response = await this.request("POST /v1/locks", { ...options, body });
    equal(response.status, 201, JSON.stringify(response.body));
    return response.body;
  }

  /** Releases a lock and asserts success. */
  async release({ lock, key }: Pick<RestGrant, "lock" | "key">): Promise<void> {
    const response = await this.request(`DELETE /v1/locks/${lock}`, { key });
    equal(response.status, 200, JSON.stringify(response.body));
  }

  /** Waits until the name has `count` waiters. */
  async untilWaiting(name: string, count: number): Promise<void> {
    await eventually(`${name} has ${count} waiters`, async () => {
      const { body } = await this.request(`GET /v1/who?name=${encodeURIComponent(name)}`);
      return body.waitingCount === count;
    });
  }
}
