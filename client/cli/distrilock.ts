#!/usr/bin/env node
/**
 * Entry point of the npm package's CLI, which has only the client commands.
 *
 * @module
 */
import { runAndExit } from "./program.ts";

void runAndExit();
