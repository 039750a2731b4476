/**
 * Implements `@distrilock/client/testing`, which `types.d.ts` documents. See
 * `docs/internals/design/test-strategy.md#the-test-server`.
 *
 * @module
 */
import { control } from "./controls.ts";
import { MemoryDaemon } from "./memory_daemon.ts";
import type { TestServer } from "./types.d.ts";

export function createTestServer(): TestServer {
  return control(new MemoryDaemon()).server;
}
