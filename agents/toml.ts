/**
 * Edits our MCP server's table in Codex's `config.toml`. The text is edited in place, which preserves the
 * user's comments and layout. A TOML parser then verifies that only the intended settings have changed.
 *
 * @module
 */
import { isDeepStrictEqual } from "node:util";
import { parse, TomlError } from "smol-toml";

const HEADER = "[mcp_servers.distrilock]";
/** Matches our table or one of its subtables, without the comments that precede the next table. */
const OUR_TABLES =
  /(?:^\r?\n)?^\[mcp_servers\."?distrilock"?[\].].*\r?\n(?:(?:[ \t]*(?:#.*)?\r?\n)*[ \t]*[^[#\s].*\r?\n?)*/gm;
/** Matches the settings `command` and `args`. The array may span several lines. */
const OUR_SETTINGS = /^[ \t]*(?:command\s*=|args\s*=\s*\[[^\]]*\]).*\r?\n?/gm;

/**
 * Sets our server's `command` and `args`, or removes the server if `server` is undefined.
 *
 * @throws {SyntaxError} if the text is invalid, or has a layout that cannot be edited safely.
 */
export function editToml(text: string, server: object | undefined): string {
  const before = readSettings(text);
  if (before instanceof TomlError) {
    throw new SyntaxError(`invalid TOML on line ${before.line}`, { cause: before });
  }
  const expected = { ...before, ours: server && { ...before.ours, ...server } };
  if (isDeepStrictEqual(before, expected)) return text;
  const edited = server ? withServer(text, server) : text.replace(OUR_TABLES, "");
  if (isDeepStrictEqual(readSettings(edited), expected)) return edited;
  throw new SyntaxError(`its layout is not supported. Give each MCP server a table, such as ${HEADER}`);
}

function withServer(text: string, server: object): string {
  // JSON strings and arrays are valid TOML.
  const lines = Object.entries(server).map(([key, value]) => `${key} = ${JSON.stringify(value)}\n`).join("");
  const [table] = text.match(OUR_TABLES) ?? [];
  if (table === undefined) return `${text}${text && "\n"}${HEADER}\n${lines}`;
  const updated = table.replace(OUR_SETTINGS, "").replace(/\].*\r?\n/, (endOfHeader) => endOfHeader + lines);
  return text.replace(table, () => updated);
}

interface Settings {
  readonly ours: object | undefined;
  readonly otherServers: object;
  readonly otherSettings: object;
}

function readSettings(text: string): Settings | TomlError {
  try {
    const { mcp_servers: servers = {}, ...otherSettings } = parse(text, { integersAsBigInt: "asNeeded" });
    const { distrilock: ours, ...otherServers } = servers as Record<string, object>;
    // The copy has an ordinary prototype, like the object that it is compared with.
    return { ours: ours && { ...ours }, otherServers, otherSettings };
  } catch (error) {
    if (error instanceof TomlError) return error;
    throw error;
  }
}
