/**
 * Declares the Java client, and builds it and the programs that use it.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { globSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { hasTool, runTool } from "../../support/tools.ts";
import { type ClientUnderTest, type Feature, FEATURES } from "../driver.ts";

export const JAVA_CLIENT = fileURLToPath(new URL("../../../client/java", import.meta.url));
const REPOSITORY = fileURLToPath(new URL("../../../dist/toolbox/maven", import.meta.url));
const DEPENDENCY_PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1";
/** These JVMs are short-lived, so the optimizing compiler would only cost time. */
export const JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"];

/** Runs a program that must succeed, and returns its output. `variables` have the form `NAME=value`. */
export async function run(command: readonly string[], variables: readonly string[] = []): Promise<string> {
  const result = await runTool("env", [...variables, ...command]);
  equal(result?.code, 0, result?.text);
  return result.text;
}

/** Runs Maven on a project's directory. */
export function maven(
  project: string,
  args: readonly string[],
  variables: readonly string[] = [],
): Promise<string> {
  Deno.mkdirSync(REPOSITORY, { recursive: true });
  const options = ["-B", "-ntp", `-Dmaven.repo.local=${REPOSITORY}`, "-f", project];
  // Maven 3.8 does not lock its repository, which concurrent test files share.
  const command = ["flock", REPOSITORY, "mvn", ...options, ...args];
  return run(command, [`MAVEN_OPTS=${JVM_FLAGS.join(" ")}`, ...variables]);
}

/** Downloads the dependencies of a project, and returns their class path. `options` go to Maven. */
export async function dependenciesOf(project: string, options: readonly string[] = []): Promise<string> {
  const file = `${buildDirectory()}/class-path`;
  await maven(project, [...options, `-Dmdep.outputFile=${file}`, `${DEPENDENCY_PLUGIN}:build-classpath`]);
  return Deno.readTextFileSync(file);
}

/** Returns the libraries that the client's adapters and its JUnit tests are compiled against. */
export function adapterClassPath(): Promise<string> {
  return dependenciesOf(JAVA_CLIENT);
}

/** Returns a new directory that lasts until this process exits. */
export function buildDirectory(): string {
  const path = Deno.makeTempDirSync({ prefix: "distrilock-java-" });
  addEventListener("unload", () => Deno.removeSync(path, { recursive: true }));
  return path;
}

/** Compiles the sources that match the glob patterns, and returns a class path with them and `classPath`. */
export async function javac(
  patterns: readonly string[],
  classPath?: string,
  flags: readonly string[] = [],
): Promise<string> {
  const output = buildDirectory();
  const options = [...JVM_FLAGS.map((flag) => `-J${flag}`), "-encoding", "UTF-8", "-proc:none", "-d", output];
  await run(["javac", ...options, ...flags, "-cp", classPath ?? output, ...globSync([...patterns])]);
  return classPath ? `${output}:${classPath}` : output;
}

let core: Promise<string> | undefined;

/** Compiles the driver and the client without its adapters, and with no library on the class path. */
export function compiledCore(): Promise<string> {
  return core ??= javac([
    `${JAVA_CLIENT}/src/main/java/distrilock/*.java`,
    `${import.meta.dirname}/JavaDriver.java`,
  ]);
}

export const JAVA: ClientUnderTest = {
  name: "Java",
  features: Object.keys(FEATURES) as Feature[],
  isInstalled: () => hasTool("javac"),
  build: async () => ["java", ...JVM_FLAGS, "-cp", await compiledCore(), "distrilock.JavaDriver"],
};
