/**
 * Reads the container image's settings from its Dockerfile.
 *
 * @module
 */
const DOCKERFILE = Deno.readTextFileSync(new URL("../../deploy/docker/Dockerfile", import.meta.url));

/** The path of the image's volume. */
export const IMAGE_VOLUME: string | undefined = /^VOLUME (.*)$/m.exec(DOCKERFILE)?.[1];

/** Looks up an environment variable that the image sets. */
export function imageVariable(name: string): string | undefined {
  return new RegExp(`^ENV .*\\b${name}=(\\S+)`, "m").exec(DOCKERFILE)?.[1];
}
