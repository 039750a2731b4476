/**
 * All client libraries, in the order of the table in `docs/reference/clients.md`.
 *
 * @module
 */
import { GO } from "./drivers/go.ts";
import { JAVA } from "./drivers/java.ts";
import { PYTHON } from "./drivers/python.ts";
import { TYPESCRIPT } from "./drivers/typescript.ts";

export const CLIENTS = [TYPESCRIPT, PYTHON, GO, JAVA] as const;
