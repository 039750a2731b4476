/**
 * In-memory source files for testing the tidy checks.
 *
 * @module
 */
import { SourceFile } from "./source_file.ts";

/** Creates source files from a map of path to content. */
export function plant(texts: Readonly<Record<string, string>>): SourceFile[] {
  return Object.entries(texts).map(([path, text]) => new SourceFile(path, text));
}
