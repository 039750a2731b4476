/**
 * What a grant needs from outside the lock table: a token, a kernel lock on the name's file, and its value.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { ValueBlock } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Admission, Admitter, Candidate } from "../lock/admission.ts";
import type { SetValue } from "../lock/commands.ts";
import { union } from "../lock/mode.ts";
import type { QueueEntry } from "../lock/request.ts";
import { isPlainName } from "./directory/file_names.ts";
import type { LockFiles } from "./directory/lock_files/lock_files.ts";
import type { Values } from "./values.ts";

/** The source of a term's fencing tokens. */
export interface TokenSource {
  /** Why no lock can be granted at the moment, if that is the case. */
  readonly outage: string | undefined;
  /** How long nothing may be granted, because locks may be missing. */
  readonly pauseMs?: number;
  /** Returns a token above all earlier tokens. */
  nextToken(): number | Fault;
}

/** Options of {@link StoreAdmitter}. */
export interface StoreAdmitterOptions {
  readonly tokens: TokenSource;
  readonly files: LockFiles | undefined;
  readonly values: Values;
  readonly valuesMax: number;
}

export class StoreAdmitter implements Admitter {
  readonly #options: StoreAdmitterOptions;
  /** The names whose value was set by a lock that is still held. */
  readonly #writing = new Set<string>();

  constructor(options: StoreAdmitterOptions) {
    this.#options = options;
  }

  get outage(): string | undefined {
    return this.#options.tokens.outage;
  }

  admit(candidate: Candidate, modes: Mode): Admission {
    const { tokens, files } = this.#options;
    if (tokens.pauseMs) return "external";
    const admission = files?.admit(candidate, modes) ?? true;
    if (admission !== true) return admission;
    const token = tokens.nextToken();
    if (typeof token !== "number") this.settle(candidate.resource.name, union(candidate.resource.heldModes));
    return token;
  }

  readmit({ resource, valueOpen }: QueueEntry, modes: Mode): void {
    if (valueOpen) this.#writing.add(resource.name);
    this.#options.files?.restore(resource.name, modes);
  }

  settle(name: string, modes: Mode): void {
    this.#options.files?.settle(name, modes);
  }

  hasLockFile(name: string): boolean {
    return this.#options.files !== undefined && isPlainName(name);
  }

  isPending(name: string): boolean {
    return this.#options.files?.isPending(name) ?? false;
  }

  value(name: string): ValueBlock | undefined {
    const value = this.#options.values.get(name);
    return value && { text: value.text, valid: value.isReleased || this.#writing.has(name) };
  }

  setValue({ value: text }: SetValue, name: string, account: string): Fault | undefined {
    const { values, valuesMax } = this.#options;
    if (values.size >= valuesMax && !values.get(name)) {
      const message = `Cannot set the value of "${name}": the server has memory for ${valuesMax} values. ` +
        'Delete unused values by setting them to "".';
      return { code: "LIMIT", message };
    }
    const fault = values.set(name, text, account);
    if (!fault) this.#writing.add(name);
    return fault;
  }

  closeValue(name: string, how: "released" | "died"): void {
    this.#writing.delete(name);
    if (how === "released") this.#options.values.release(name);
  }
}
