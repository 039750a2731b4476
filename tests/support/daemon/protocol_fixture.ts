/**
 * A fixture for protocol rule tests: an in-process daemon and raw peers.
 *
 * @module
 */
import { type DaemonAddress, type DaemonFixtureOptions, startDaemon, steppingClock } from "./daemon.ts";
import { connectRaw, type RawPeer, type Transport, TRANSPORTS } from "./raw_peer.ts";

/** The context passed to a rule test. */
export interface ProtocolFixture {
  readonly address: DaemonAddress;
  readonly transport: Transport;
  readonly directory: string;
  /** Connects a peer, which sends a hello by default. */
  connect(options?: { hello?: boolean; name?: string }): Promise<RawPeer>;
}

/** Registers a test for both transports, each with a fresh daemon. */
export function rule(
  name: string,
  run: (fixture: ProtocolFixture) => Promise<void>,
  options: DaemonFixtureOptions = {},
): void {
  for (const transport of TRANSPORTS) {
    Deno.test(`${name} (${transport})`, async () => {
      // With a real clock, short heartbeats would be flaky under load.
      using clock = /--heartbeat [1-9]\d*ms/.test(options.flags?.join(" ") ?? "")
        ? steppingClock()
        : undefined;
      await using daemon = await startDaemon({ ...options, ...clock && { clock } });
      await using peers = new AsyncDisposableStack();
      await run({
        address: daemon,
        transport,
        directory: daemon.directory,
        connect: async (options) => peers.use(await connectRaw(daemon, transport, options)),
      });
    });
  }
}
