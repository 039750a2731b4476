/**
 * HTTP responses as routes return them. `server/net/http.ts` converts them to a `Response`.
 *
 * @module
 */

export interface HttpResponse {
  readonly status: number;
  readonly headers: Readonly<Record<string, string>>;
  readonly body?: string | ResponseStream | undefined;
  /** Instead of `body`, builds one with relative times, once the output gate has held it back for `ms`. */
  readonly bodyAfter?: (ms: number) => string;
}

export const JSON_HEADERS = { "content-type": "application/json", "cache-control": "no-store" } as const;

export function json(body: object, status = 200, headers?: HttpResponse["headers"]): HttpResponse {
  return {
    status,
    headers: headers ? { ...JSON_HEADERS, ...headers } : JSON_HEADERS,
    body: JSON.stringify(body),
  };
}

const ENCODER = new TextEncoder();

/** A response body that is written incrementally, and shows how far its reader is behind. */
export class ResponseStream {
  /** How many chunks the reader has taken. It stops growing when the reader stalls. */
  chunksRead = 0;
  readonly #done = Promise.withResolvers<"ended" | "aborted">();
  /** Resolves after {@link end} or {@link abort}, or when the client disconnects. */
  readonly done = this.#done.promise;
  /** Resolves to whether the text so far may be sent. */
  confirm: (() => Promise<boolean>) | undefined;
  #unsent = "";
  #isOpen = true;
  #wakeReader: (() => void) | undefined;

  readonly readable = new ReadableStream<Uint8Array>(
    {
      pull: async (controller) => {
        if (this.#unsent === "" && this.#isOpen) await new Promise<void>((wake) => this.#wakeReader = wake);
        if (this.#unsent === "") return controller.close();
        const text = this.#unsent;
        this.#unsent = "";
        if (this.confirm && !await this.confirm()) {
          this.abort();
          return controller.close();
        }
        controller.enqueue(ENCODER.encode(text));
        this.chunksRead++;
      },
      cancel: () => this.abort(),
    },
    { highWaterMark: 0 },
  );

  /** Counts one byte per character. */
  get unsentBytes(): number {
    return this.#unsent.length;
  }

  /** Appends non-empty text. Ignored once the stream is done. */
  write(text: string): void {
    if (this.#isOpen) this.#unsent += text;
    this.#wakeReader?.();
  }

  /** Ends the response after the unsent text. */
  end(): void {
    this.#done.resolve("ended");
    this.#isOpen = false;
    this.#wakeReader?.();
  }

  /** Drops the unsent text and disconnects the client. */
  abort(): void {
    this.#done.resolve("aborted");
    this.#unsent = "";
    this.end();
  }
}
