/**
 * A fake `Access` whose permissions a test can change or revoke.
 *
 * @module
 */
import { allows, allowsUnderPrefix, parseRule } from "../../../server/auth/access_keys.ts";
import type { Access, Rule } from "../../../server/auth/access.ts";

/** Takes rules in the syntax of the access key file. */
export class PartialAccess implements Access {
  ended: string | undefined = undefined;
  isReplaced = false;
  readonly subject: string;
  readonly account: string;
  #rules: readonly Rule[];

  constructor(subject: string, ...rules: readonly string[]) {
    this.subject = this.account = subject;
    this.#rules = parse(rules);
  }

  /** Replaces the rules. */
  change(...rules: readonly string[]): void {
    this.#rules = parse(rules);
  }

  readonly allows: Access["allows"] = (permission, name) =>
    !this.ended && allows(this.#rules, permission, name);
  readonly allowsUnderPrefix: Access["allowsUnderPrefix"] = (permission, prefix) =>
    !this.ended && allowsUnderPrefix(this.#rules, permission, prefix);
}

function parse(rules: readonly string[]): Rule[] {
  return rules.flatMap((text) => {
    const parsed = parseRule(text);
    if ("fault" in parsed) throw new Error(`${text}: ${parsed.fault}`);
    return parsed;
  });
}
