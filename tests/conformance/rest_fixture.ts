/**
 * The fixture of the REST API's conformance tests.
 *
 * @module
 */
import { type DaemonFixture, type DaemonFixtureOptions, startDaemon } from "../support/daemon/daemon.ts";
import { RestPeer, type RestResponse } from "../support/daemon/rest_peer.ts";

/** Registers a test that has its own daemon, on the store that `--store` selects. */
export function testRest(
  name: string,
  run: (peer: RestPeer, daemon: DaemonFixture) => Promise<void>,
  options: DaemonFixtureOptions = {},
): void {
  Deno.test(name, async () => {
    await using daemon = await startDaemon(options);
    await run(new RestPeer(daemon), daemon);
  });
}

/** Returns the HTTP status and the error code of a refusal. */
export function codeOf({ status, body }: RestResponse): [status: number, code: string] {
  return [status, body.code];
}
