/**
 * Real daemons in this process, on a fake etcd.
 *
 * @module
 */
import { type Log, type LogFields, SILENT_LOG } from "../../../server/runtime/log.ts";
import type { ActiveDaemon } from "../../../server/store/election.ts";
import { decodeValue, encodeValue } from "../../../server/store/kv/keys.ts";
import { type FakeClusterOptions, type StartedDaemon, startOnEtcd } from "../daemon/daemon.ts";
import { eventually } from "../eventually.ts";
import { FakeEtcd, KEYS } from "./fake_etcd.ts";
import { Relay } from "../faults/relay.ts";
import { RestPeer } from "../daemon/rest_peer.ts";

export { KEYS };

/** Daemons that share an etcd and a log. The first one to start is active. */
export class TestCluster extends AsyncDisposableStack {
  readonly etcd = new FakeEtcd();
  readonly log: (LogFields & { readonly event: string })[] = [];

  async start(options: FakeClusterOptions = {}): Promise<StartedDaemon & { readonly rest: RestPeer }> {
    const write = (event: string, fields?: LogFields) => void this.log.push({ ...fields, event });
    const log: Log = { ...SILENT_LOG, info: write, warn: write, error: write };
    const daemon = this.use(await startOnEtcd({ etcd: this.etcd, log, ...options }));
    return { ...daemon, rest: new RestPeer(daemon) };
  }

  /** Starts an active daemon, and a standby that reaches it through a relay. Both reach etcd directly. */
  async startWithRelay(options: FakeClusterOptions = {}) {
    const active = await this.start(options);
    const relay = this.use(await Relay.open(this.active.port));
    this.etcd.set(KEYS.active, encodeValue({ ...this.active, port: relay.port }));
    const standby = await this.start(options);
    return { active, relay, standby };
  }

  logged(event: string): Promise<LogFields> {
    return eventually(`${event} is logged`, () => this.log.find((line) => line.event === event));
  }

  get active(): ActiveDaemon {
    return decodeValue<ActiveDaemon>(this.etcd.get(KEYS.active)!.value)!;
  }
}
