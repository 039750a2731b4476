/**
 * `@distrilock/client/testing`: a server that runs inside your tests. Start with {@link createTestServer}.
 *
 * @module
 */
export * from "./package/testing.js";
