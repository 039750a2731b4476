/**
 * Links specification rules to tests. If `docs/internals/protocol.md` defines **[P-12]**, at least one test
 * title must contain [P-12].
 *
 * @module
 */
import type { SourceFile } from "./source_file.ts";

const COMPATIBILITY = "docs/internals/compatibility.md";

/** The defining document for each rule prefix. */
const DOCUMENTS: Readonly<Record<string, string>> = {
  P: "docs/internals/protocol.md",
  T: COMPATIBILITY,
  L: COMPATIBILITY,
  D: COMPATIBILITY,
  H: "docs/internals/http.md",
  I: "docs/internals/invariants.md",
};

/** Reports rules that no test cites. */
export function checkRulesHaveTests(files: readonly SourceFile[]): string[] {
  const named = new Set(
    files.flatMap(testNames).flatMap((name) => [...name.matchAll(/\[([A-Z]-\d+)\]/g)].map(([, id]) => id)),
  );
  return [...definedRules(files)].filter((id) => !named.has(id)).map((id) =>
    `${documentOf(id)}: untested rule; cite [${id}] in a test title`
  );
}

/** Reports duplicate definitions and references to undefined rules. */
export function checkRulesExist(files: readonly SourceFile[]): string[] {
  const defined = definedRules(files);
  const twice = [...defined].filter((id) => textOf(files, documentOf(id)).split(`**[${id}]**`).length > 2);
  return [
    ...twice.map((id) => `${documentOf(id)}: ${id} is defined twice; assign a new number`),
    ...files.flatMap((file) =>
      mentions(file).filter((id) => !defined.has(id)).map((id) =>
        `${file.path}: ${id} is not defined in ${documentOf(id)}`
      )
    ),
  ];
}

/** A definition only counts in the document that owns its prefix. */
function definedRules(files: readonly SourceFile[]): ReadonlySet<string> {
  const found = [...new Set(Object.values(DOCUMENTS))].flatMap((path) =>
    [...textOf(files, path).matchAll(/\*\*\[([A-Z]-\d+)\]\*\*/g)].map(([, id = ""]) => id)
      .filter((id) => documentOf(id) === path)
  );
  return new Set(found);
}

function documentOf(id: string): string {
  return DOCUMENTS[id.slice(0, 1)] ?? "no document";
}

function textOf(files: readonly SourceFile[], selected: string): string {
  return files.find(({ path }) => path === selected)?.text ?? "";
}

/** Returns possible test titles. For test vector files, returns the whole content. */
function testNames(file: SourceFile): string[] {
  if (!file.path.startsWith("tests/") || isTidy(file.path)) return [];
  if (file.isTypeScript) return file.facts.names.map(({ what }) => what);
  return /\.(?:json|txt)$/.test(file.path) ? [file.text] : [];
}

function mentions({ path, text }: SourceFile): string[] {
  if (isTidy(path)) return [];
  const letters = Object.keys(DOCUMENTS).join("");
  const mentioned = text.matchAll(new RegExp(`[["]([${letters}]-\\d+)[\\]"]`, "g"));
  return [...new Set([...mentioned].map(([, id = ""]) => id))];
}

/** Rule ids in the tidy tests are fixtures, not citations. */
function isTidy(path: string): boolean {
  return path.startsWith("tests/tidy/");
}
