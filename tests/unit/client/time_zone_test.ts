// The time zone that the client reports for a host without `TZ`.
import { equal } from "node:assert/strict";
import process from "node:process";
import { timeZone } from "../../../client/typescript/host.ts";

/** Returns the zone of a host whose `/etc/localtime` resolves to `target`, or "Intl" if it asks `Intl`. */
function zoneWith(target: string): string {
  const [{ getBuiltinModule, env }, { DateTimeFormat }] = [process, Intl];
  const fs = { existsSync: () => true, realpathSync: () => target };
  Object.assign(process, { env: {}, getBuiltinModule: () => fs });
  Object.assign(Intl, {
    DateTimeFormat: class {
      resolvedOptions = () => ({ timeZone: "Intl" });
    },
  });
  try {
    return timeZone();
  } finally {
    Object.assign(process, { env, getBuiltinModule });
    Object.assign(Intl, { DateTimeFormat });
  }
}

Deno.test("[P-122] the system's zone comes from its link, unless the link has no plain zone name", () => {
  equal(zoneWith("/usr/share/zoneinfo/Europe/Berlin"), "Europe/Berlin");
  equal(zoneWith("/usr/share/zoneinfo/UTC"), "UTC");
  equal(zoneWith("/usr/share/zoneinfo/right/Europe/Berlin"), "Intl");
  equal(zoneWith("/usr/share/zoneinfo/EST"), "Intl");
  equal(zoneWith("/etc/localtime"), "Intl");
});
