/**
 * Declares the Java client, and builds it with Maven.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { cpSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { runTool } from "../../support/tools.ts";
import type { ClientUnderTest } from "../driver.ts";

const SOURCE = fileURLToPath(new URL("../../../client/java", import.meta.url));
const REPOSITORY = fileURLToPath(new URL("../../../dist/toolbox/maven", import.meta.url));
/** These JVMs are short-lived, so the optimizing compiler would only cost time. */
export const JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"];

/** Runs a program that must succeed, and returns its output. `variables` have the form `NAME=value`. */
export async function run(command: readonly string[], variables: readonly string[] = []): Promise<string> {
  const result = await runTool("env", [...variables, ...command]);
  equal(result?.code, 0, result?.text);
  return result.text;
}

/** Runs Maven in a copy of the project. */
export function maven(project: string, goal: string, variables: readonly string[] = []): Promise<string> {
  const options = [`-Dmaven.repo.local=${REPOSITORY}`, "-Dmaven.compiler.failOnWarning", "-DforkCount=0"];
  // Maven 3.8 does not lock its repository, which concurrent test files share.
  const command = ["flock", REPOSITORY, "mvn", "-B", "-ntp", "-f", project, ...options, goal];
  return run(command, [`MAVEN_OPTS=${JVM_FLAGS.join(" ")}`, ...variables]);
}

interface Build {
  readonly project: string;
  /** The client, the driver and Gson, but none of the optional dependencies. */
  readonly classPath: string;
}

let build: Promise<Build> | undefined;

/** Compiles a copy of the client once per test file, so that no build replaces classes that are in use. */
export function compiled(): Promise<Build> {
  return build ??= compile();
}

async function compile(): Promise<Build> {
  const project = Deno.makeTempDirSync({ prefix: "distrilock-java-" });
  addEventListener("unload", () => Deno.removeSync(project, { recursive: true }));
  for (const part of ["pom.xml", "src"]) {
    cpSync(`${SOURCE}/${part}`, `${project}/${part}`, { recursive: true });
  }
  Deno.copyFileSync(`${import.meta.dirname}/JavaDriver.java`, `${project}/src/main/java/JavaDriver.java`);
  Deno.mkdirSync(REPOSITORY, { recursive: true });
  await maven(project, "compiler:compile");
  const version = /gson<\/artifactId>\s*<version>([^<]+)/.exec(Deno.readTextFileSync(`${project}/pom.xml`))
    ?.[1];
  return {
    project,
    classPath: `${project}/target/classes:${REPOSITORY}/com/google/code/gson/gson/${version}/*`,
  };
}

export const JAVA: ClientUnderTest = {
  name: "Java",
  features: ["modes", "semaphores", "names", "cancel", "jobs", "leases"],
  isInstalled: () => spawnSync("sh", ["-c", "command -v mvn && command -v javac"]).status === 0,
  build: async () => ["java", ...JVM_FLAGS, "-cp", (await compiled()).classPath, "JavaDriver"],
};
