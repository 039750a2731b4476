/**
 * What the shared journal needs to know about PostgreSQL.
 *
 * @module
 */
import type { KvTraits } from "../kv/driver.ts";
import { Keys } from "../kv/keys.ts";

export const POSTGRES: KvTraits = {
  guarantee: "postgres",
  // PostgreSQL drops no request, and a timeout costs a new connection, so an early retry gains nothing.
  timeoutMsMin: 1_500,
  outages: {
    "no-space": "PostgreSQL's disk is full.",
    "denied": "PostgreSQL rejects this server's password, or its role lacks a permission.",
    "untrusted": "this server does not trust PostgreSQL's certificate.",
    "unsupported": "PostgreSQL is not set up for locks. See the server log.",
    "replaced": "PostgreSQL's address leads to a former database. See the server log.",
    "read-only": "PostgreSQL is read-only.",
    "too-many-connections": "PostgreSQL has too many connections.",
    "two-primaries": "PostgreSQL has two primaries.",
    "unreplicated": "PostgreSQL is waiting for its synchronous replica.",
    "failed": "PostgreSQL is not responding.",
  },
  unreachableAdvice: "check that PostgreSQL is running, and the host and port in --postgres",
};

/** A cluster has a table of its own, so its keys need no prefix. */
export const POSTGRES_KEYS: Keys = new Keys("", 'the PostgreSQL table "distrilock"');
