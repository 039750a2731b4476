/**
 * Checks function length, comment width, file names and module headers. File length is not limited.
 *
 * @module
 */
import { linesOf, type SourceFile } from "./source_file.ts";

/** Maximum function length, including the signature: about one screen. */
export const FUNCTION_LINES_MAX = 70;

/** Matches the line width of `deno fmt`, which does not wrap comments. */
export const COMMENT_WIDTH_MAX = 110;

const SNAKE_CASE = /^[a-z0-9]+(?:_[a-z0-9]+)*(?:\.d)?\.[tj]s$/;

/** Reports overlong comment lines, except in code blocks and tables. */
export function checkCommentWidths(files: readonly SourceFile[]): string[] {
  return files.filter(({ isTypeScript }) => isTypeScript).flatMap((file) => {
    let isFenced = false;
    return linesOf(file.text).flatMap((line, index) => {
      const [, text] = /^\s*(?:\/\/|\/\*\*|\*)(?!\/) ?(.*)$/.exec(line) ?? [];
      if (text === undefined) {
        isFenced = false;
        return [];
      }
      if (text.startsWith("```")) isFenced = !isFenced;
      const width = [...line].length;
      if (isFenced || text.startsWith("|") || width <= COMMENT_WIDTH_MAX) return [];
      return [
        `${
          file.at(index + 1)
        }: a comment of ${width} columns is not allowed; use at most ${COMMENT_WIDTH_MAX}`,
      ];
    });
  });
}

/** Functions that are too long. */
export function checkFunctionLengths(files: readonly SourceFile[]): string[] {
  return files.filter(({ isTypeScript }) => isTypeScript).flatMap((file) =>
    file.facts.functions.filter(({ what }) => what.lines > FUNCTION_LINES_MAX).map(({ what, line }) =>
      `${
        file.at(line)
      }: a function of ${what.lines} lines is not allowed; use functions of at most ${FUNCTION_LINES_MAX}: ${what.name}`
    )
  );
}

/** Names that are not in snake case. */
export function checkFileNames(files: readonly SourceFile[]): string[] {
  return files.filter(({ path, isTypeScript }) =>
    isTypeScript && !SNAKE_CASE.test(path.slice(path.lastIndexOf("/") + 1))
  ).map(({ path }) => `${path}: invalid file name; use snake_case.ts`);
}

/** Reports files without a module comment. Test files are exempt. */
export function checkModuleComments(files: readonly SourceFile[]): string[] {
  return files.filter(({ path, isTypeScript }) => isTypeScript && !path.endsWith("_test.ts")).flatMap(
    ({ path, text }) => {
      const [comment = ""] = /^(?:#!.*\n)?\/\*\*(?:[^*]|\*(?!\/))*\*\//.exec(text) ?? [];
      if (/^ \* @module$/m.test(comment)) return [];
      return [
        `${path}:1: missing module comment; add /** … @module */`,
      ];
    },
  );
}
