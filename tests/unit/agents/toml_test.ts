// Editing Codex's config.toml.
import { equal, throws } from "node:assert/strict";
import { editToml } from "../../../agents/toml.ts";

const SERVER = { command: "distrilock", args: ["mcp"] };
const TABLE = '[mcp_servers.distrilock]\ncommand = "distrilock"\nargs = ["mcp"]\n';
const OTHER = '# Mine\n[mcp_servers.docs]\ncommand = "docs" # Local\n';

Deno.test("adding, updating and removing the server preserves comments and other settings", () => {
  equal(editToml("", SERVER), TABLE);
  equal(editToml(OTHER, SERVER), `${OTHER}\n${TABLE}`);
  equal(editToml(`${OTHER}\n${TABLE}`, undefined), OTHER);
  const custom = `env = { A = "b" }\n${OTHER}`;
  const outdated = `[mcp_servers.distrilock]\ncommand = "old"\nargs = [\n  "x",\n]\n${custom}`;
  equal(editToml(outdated, SERVER), TABLE + custom);
  equal(editToml(outdated, undefined), OTHER);
});

Deno.test("a file that is invalid, or that the edit would damage, is refused", () => {
  throws(() => editToml("a = 1\nb = =\n", SERVER), /SyntaxError: invalid TOML on line 2/);
  const inline = 'mcp_servers = { docs = { command = "docs" } }\n';
  throws(() => editToml(inline, SERVER), /SyntaxError: its layout/);
  const quoted = `notes = '''\n[mcp_servers.distrilock]\n'''\n`;
  throws(() => editToml(quoted, SERVER), /SyntaxError: its layout/);
});
