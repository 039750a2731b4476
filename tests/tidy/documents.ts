/**
 * Checks that documentation links resolve and that all version numbers agree.
 *
 * @module
 */
import { withVersion } from "../../tools/set_release.ts";
import { linesOf, type SourceFile } from "./source_file.ts";
import { ROOT } from "./tree.ts";

/** Reports links to missing files or headings. External links are not checked. */
export function checkLinks(files: readonly SourceFile[], exists = isOnDisk): string[] {
  const documents = new Map(
    files.filter(({ path }) => path.endsWith(".md")).map((file) => [file.path, file]),
  );
  return [...documents.values()].flatMap((file) =>
    linesOf(outsideOfCode(file.text)).flatMap((line, index) =>
      [...line.matchAll(/(?:\]\(|^\[[^\]]+\]: |(?:src|srcset|href)=")([^)"\s]+)/g)].flatMap(
        ([, link = ""]) => {
          if (/^[a-z]+:/.test(link)) return [];
          const { pathname, hash } = new URL(link, `file:///${file.path}`);
          const path = decodeURI(pathname.slice(1));
          const target = documents.get(path);
          const resolves = hash === "" || !target ? exists(path) : anchorsOf(target.text).has(hash.slice(1));
          return resolves ? [] : [`${file.at(index + 1)}: broken link to ${link}`];
        },
      )
    )
  );
}

const FENCED_CODE = /^([ \t]*)```[^]*?^\1```/gm;

function blank(code: string): string {
  return code.replaceAll(/[^\n]/g, " ");
}

/** Replaces code with spaces, preserving line numbers. */
function outsideOfCode(text: string): string {
  return text.replaceAll(FENCED_CODE, blank).replaceAll(/`[^`\n]+`/g, blank);
}

/** Returns a document's anchors: GitHub-style heading slugs and HTML ids. */
function anchorsOf(text: string): ReadonlySet<string> {
  const anchors = new Set<string>();
  for (const [, heading = ""] of text.matchAll(/^#{1,6} +(.+)$/gm)) {
    const plain = heading.toLowerCase().replaceAll(/[^\p{L}\p{N}\s_-]/gu, "").trim().replaceAll(" ", "-");
    let anchor = plain;
    for (let count = 1; anchors.has(anchor); count++) anchor = `${plain}-${count}`;
    anchors.add(anchor);
  }
  for (const [, id = ""] of text.matchAll(/ id="([^"]+)"/g)) anchors.add(id);
  return anchors;
}

function isOnDisk(path: string): boolean {
  try {
    Deno.statSync(new URL(encodeURI(path), ROOT));
    return true;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return false;
    throw error;
  }
}

/** Reports files whose version differs from that in the root deno.json. */
export function checkVersions(files: readonly SourceFile[]): string[] {
  const { version } = JSON.parse(files.find(({ path }) => path === "deno.json")!.text);
  return files.filter(({ path, text }) => withVersion(path, text, version) !== text)
    .map(({ path }) => `${path}: use version ${version}, as deno.json does`);
}
