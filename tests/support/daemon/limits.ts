/**
 * Lets a test override a limit that has no flag, such as the hello timeout. Run as a program, this module is
 * `distrilock serve` with such overrides.
 *
 * @module
 */
import { type Config, readConfig } from "../../../server/config/config.ts";
import type { ConfigurableLimit, Limits } from "../../../server/runtime/limits.ts";

const PREFIX = "--test-limit=";

/** Returns a pseudo-flag for `startDaemon` and `startDaemonProcess`. */
export function withLimit(name: Exclude<keyof Limits, ConfigurableLimit>, value: number): string {
  return withLimits({ [name]: value });
}

export function withLimits(limits: Partial<Limits> = {}): string {
  return PREFIX + JSON.stringify(limits);
}

export function isOverride(flag: string): boolean {
  return flag.startsWith(PREFIX);
}

export function readTestConfig(flags: readonly string[]): Config {
  const config = readConfig(
    flags.filter((flag) => !isOverride(flag)),
    () => undefined,
    Deno.readTextFileSync,
  );
  const overrides = flags.filter(isOverride).map((flag) => JSON.parse(flag.slice(PREFIX.length)));
  return { ...config, limits: Object.assign({}, config.limits, ...overrides) };
}

if (import.meta.main) {
  const { serve } = await import("../../../server/cli/serve.ts");
  Deno.exit(await serve(Deno.args, readTestConfig(Deno.args)));
}
