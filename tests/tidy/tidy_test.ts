import { ok } from "node:assert/strict";
import { checkLinks, checkVersions } from "./documents.ts";
import { checkCycles, checkLayers, checkPackages } from "./imports.ts";
import { checkRulesExist, checkRulesHaveTests } from "./rules.ts";
import { checkCommentWidths, checkFileNames, checkFunctionLengths, checkModuleComments } from "./shape.ts";
import type { SourceFile } from "./source_file.ts";
import { readTree } from "./tree.ts";
import { checkClocks, checkConsole, checkConstructs, checkPurity, checkUnfinished } from "./banned_code.ts";

/** `tests/tidy/*_test.ts` verifies that each check detects a violation. */
const CHECKS: Readonly<Record<string, (files: readonly SourceFile[]) => string[]>> = {
  "imports respect the layers": checkLayers,
  "there are no import cycles": checkCycles,
  "only approved packages are imported": checkPackages,
  "decision logic is pure": checkPurity,
  "the client uses a monotonic clock": checkClocks,
  "comments are no wider than code": checkCommentWidths,
  "functions are short": checkFunctionLengths,
  "file names are snake_case": checkFileNames,
  "modules have a header comment": checkModuleComments,
  "no banned language constructs are used": checkConstructs,
  "library code does not use the console": checkConsole,
  "there are no markers of unfinished work": checkUnfinished,
  "every rule has a test": checkRulesHaveTests,
  "every cited rule exists": checkRulesExist,
  "documentation links resolve": checkLinks,
  "version numbers agree": checkVersions,
};

const files = readTree();

for (const [name, check] of Object.entries(CHECKS)) {
  Deno.test(`tidy: ${name}`, () => {
    const violations = check(files);
    ok(violations.length === 0, `\n${violations.join("\n")}`);
  });
}
