// Runs `deno task set-release` on a copy of the project. `deno task rehearse` builds and installs its result.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { runProgram } from "../../clients/typescript/runtimes/toolbox.ts";
import { runTool } from "../../support/tools.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
const { repository: REPOSITORY } = JSON.parse(Deno.readTextFileSync(`${ROOT}deno.json`));
/** The command rewrites this file too, so the addresses must not appear in it literally. */
const [FIRST, SECOND] = ["First-Owner/locks.js", "second/distrilock"].map((name) =>
  `https://github.com/${name}`
);
const RECORDED = "tests/fixtures/compatibility/notes.md";
const OLD_TEXT = `${REPOSITORY} distrilock@${SOFTWARE_VERSION}\n`;
const OLD_ENTRY = `## 0.0.1 (2020-01-01)\n\n${OLD_TEXT}`;
/** Files that mention versions as history, in example messages, or for dependencies. */
const OTHER_VERSIONS = [
  "CHANGELOG.md",
  "docs/internals/",
  "server/store/",
  "tests/",
  "deno.lock",
  "*/go.sum",
  "*/package-lock.json",
];
/** A line about a dependency, whose version may happen to equal ours. */
const DEPENDENCY = /"npm:|go\.mod:\t|pom\.xml: {4,}<version>/;

/** The copy. The tests run in order, as an owner would run the commands. */
let cwd: string;

const shell = (script: string, ...args: string[]) => runProgram("sh", ["-ec", script, ...args], { cwd });
const read = (path: string) => Deno.readTextFileSync(`${cwd}/${path}`);
const write = (path: string, text: string) => Deno.writeTextFileSync(`${cwd}/${path}`, text);
const grep = (...args: string[]) => shell('git grep "$@" || test $? = 1', "sh", ...args);
const setRelease = async (...args: string[]) =>
  (await runTool(Deno.execPath(), ["run", "-A", `${cwd}/tools/set_release.ts`, ...args]))!;
const release = async (...args: string[]) => {
  const { code, text } = await setRelease(...args);
  equal(code, 0, text);
};

Deno.test.beforeAll(async () => {
  cwd = Deno.makeTempDirSync({ prefix: "distrilock-release-" });
  await shell(`git -c safe.directory='*' -C "$0" ls-files -z | tar c -C "$0" --null -T - | tar x`, ROOT);
  mkdirSync(`${cwd}/tests/fixtures/compatibility`, { recursive: true });
  write(RECORDED, OLD_TEXT);
  write(
    "CHANGELOG.md",
    `# Changelog\n\n## ${SOFTWARE_VERSION} (unreleased)\n\n${REPOSITORY}\n\n${OLD_ENTRY}`,
  );
  write("table.md", `| Address |\n| - |\n| ${REPOSITORY} |\n`);
  write("neighbour.txt", `${REPOSITORY}-tools`);
  await shell("git init -q; git add -A");
});

Deno.test.afterAll(() => Deno.removeSync(cwd, { recursive: true }));

Deno.test("set-release rejects bad input and changes nothing", async () => {
  const cases: [string, RegExp][] = [
    [`--repository ${FIRST}`, /--version must be three numbers/],
    [`--version v1.0.0 --repository ${FIRST}`, /three numbers/],
    [`--version 1.0.0-rc.1 --repository ${FIRST}`, /three numbers/],
    [`--version 2.0.0 --repository ${FIRST}`, /new module paths/],
    [`--version 0.0.9 --repository ${FIRST}`, /at least the current/],
    [`--version 1.9.0 --repository ${FIRST}.git`, /--repository must/],
    [`--version 1.9.0 --repository ${FIRST}/`, /--repository must/],
    ["--version 1.9.0 --repository https://example.com/a/b", /--repository must/],
    ["--verison 1.9.0", /--verison/],
  ];
  for (const [args, expected] of cases) {
    const { code, text } = await setRelease(...args.split(" "));
    equal(code, 64, text);
    match(text, expected);
  }
  await shell("git diff --exit-code");
});

Deno.test("set-release leaves no old version, address or installation behind", async () => {
  await release("--version", "1.99.0", "--repository", FIRST!);
  const excluded = OTHER_VERSIONS.map((path) => `:!${path}`);
  const mentions = await grep(
    "-IE",
    `(^|[^0-9.])${SOFTWARE_VERSION.replaceAll(".", "\\.")}`,
    "--",
    ...excluded,
  );
  deepEqual(mentions.split("\n").filter((line) => line !== "" && !DEPENDENCY.test(line)), []);
  const placeholder = "example\\.invalid/|invalid\\.example\\.|registry\\.invalid/|<!-- .* first release";
  const kept = ["CHANGELOG.md", "neighbour.txt", "tests/fixtures/", "*/set_release*"].map((path) =>
    `:!${path}`
  );
  equal(await grep("-E", placeholder, "--", ...kept), "");
  match(read("client/java/pom.xml"), /<groupId>io\.github\.first-owner</);
  match(read("deploy/helm/distrilock/values.yaml"), /repository: ghcr\.io\/first-owner\/distrilock\n/);
  match(read("client/go/go.mod"), /^module github\.com\/First-Owner\/locks\.js\/client\/go\n/);
  match(read("docs/installation.md"), /^npm install --global distrilock$/m);
  ok(!/not on any package registry|-->/.test(read("docs/installation.md")));
  ok(!read("CHANGELOG.md").replace(OLD_ENTRY, "").includes(REPOSITORY));
});

Deno.test("set-release leaves the files formatted and tidy", async () => {
  await shell('"$0" fmt --check; "$0" test -A --no-check tests/tidy/tidy_test.ts', Deno.execPath());
});

Deno.test("set-release can be repeated, and needs a changelog entry for a new version", async () => {
  await shell("git add -A");
  await release("--version", "1.99.0");
  match((await setRelease("--version", "1.100.0")).text, /CHANGELOG.md has no entry for 1\.100\.0/);
  await shell("git diff --exit-code");
});

Deno.test("set-release makes a second release, at another address", async () => {
  write("CHANGELOG.md", read("CHANGELOG.md").replace("## ", "## Unreleased\n\n## "));
  await release("--version", "1.100.0", "--repository", SECOND!);
  const excluded = [":!*_test.ts", ":!tests/fixtures/compatibility/1.99-*"];
  equal(await grep("-liE", "1\\.99\\.0|first-owner", "--", ...excluded), "CHANGELOG.md\n");
  match(read("CHANGELOG.md"), /^## 1\.100\.0 \(\d{4}-\d\d-\d\d\)\n\n## 1\.99\.0 \(\d{4}-/m);
});

Deno.test("set-release keeps recorded data, old changelog entries and other repositories", () => {
  equal(read(RECORDED), OLD_TEXT);
  ok(read("CHANGELOG.md").endsWith(OLD_ENTRY));
  equal(read("neighbour.txt"), `${REPOSITORY}-tools`);
});
