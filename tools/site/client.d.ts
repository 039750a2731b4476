/**
 * The main entry point of `@distrilock/client`. Start with {@link createClient} and {@link Client}.
 *
 * @module
 */
export * from "./package/mod.js";
