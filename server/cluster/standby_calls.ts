/**
 * The types of calls from a cluster's active daemon to its standbys, which `server/cluster/` transports.
 * Parameters and results must be serializable as JSON.
 *
 * @module
 */

/** The methods that a daemon serves while it is a standby, by name. */
export type StandbyMethods = Readonly<Record<string, (params: never) => unknown>>;

/** One standby's response. `result` is undefined if the call failed or timed out. */
export interface StandbyResponse<Result> {
  readonly name: string;
  readonly result: Result | undefined;
}

/** Calls a method on every connected standby. Never rejects. */
export type CallStandbys = <Result>(
  method: string,
  params: unknown,
  timeoutMs: number,
) => Promise<StandbyResponse<Result>[]>;
