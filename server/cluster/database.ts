/**
 * The one place that chooses among the databases in which locks can live. Each is loaded on demand, because
 * its driver takes longer to load than a daemon on a directory takes to start.
 *
 * @module
 */
import type { Config } from "../config/config.ts";
import type { Database } from "./join.ts";

/** Resolves to undefined if the locks live in a directory. */
export async function loadDatabase({ storeKind }: Config): Promise<Database | undefined> {
  switch (storeKind) {
    case "directory":
      return undefined;
    case "etcd":
      return (await import("./etcd.ts")).ETCD_DATABASE;
    case "postgres":
      return (await import("./postgres.ts")).POSTGRES_DATABASE;
  }
}
