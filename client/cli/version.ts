/**
 * The output of `--version`, which the npm package prints without loading the rest of the CLI.
 *
 * @module
 */
import { SOFTWARE_VERSION } from "../protocol/version.ts";

export const VERSION_LINE: string = `distrilock ${SOFTWARE_VERSION}\n`;
