/**
 * A scripted coding agent that runs `distrilock mcp`. Each JSON line on stdin calls a tool (`["claim", {…}]`)
 * or a hook (`["guard", PATH]`, `["hook", PATH]`), and produces a JSON line on stdout. Arguments: the agent's
 * name, then options for `mcp`.
 *
 * @module
 */
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StdioClientTransport } from "@modelcontextprotocol/sdk/client/stdio.js";
import { existsSync } from "node:fs";
import { commandArgv } from "./command.ts";

const [name = "agent", ...options] = Deno.args;
const words = commandArgv(["mcp", ...options]);
// Mimics an npm installation of Deno with install scripts disabled.
const [command, ...args] = existsSync("deno/bin.cjs") ? ["node", "deno/bin.cjs", ...words] as const : words;
const client = new Client({ name, version: "1" });
const transport = new StdioClientTransport({ command, args, env: Deno.env.toObject() });
await client.connect(transport);
console.log(JSON.stringify({ pid: transport.pid, instructions: client.getInstructions() }));

async function answer([what, argument]: [string, unknown]): Promise<unknown> {
  if (what !== "guard" && what !== "hook") {
    const { content } = await client.callTool({ name: what, arguments: argument as Record<string, unknown> });
    return (content as { text: string }[])[0]?.text;
  }
  const [program, ...words] = commandArgv(
    what === "guard" ? ["guard", "--", String(argument)] : ["guard", "--hook"],
  );
  const child = new Deno.Command(program, { args: words, stdin: "piped", stdout: "piped", stderr: "piped" })
    .spawn();
  const writer = child.stdin.getWriter();
  const input = typeof argument === "string" ? { tool_input: { file_path: argument } } : argument;
  await writer.write(new TextEncoder().encode(JSON.stringify(input)));
  await writer.close();
  const { code, stdout, stderr } = await child.output();
  return { code, text: new TextDecoder().decode(stdout) + new TextDecoder().decode(stderr) };
}

let rest = "";
for await (const text of Deno.stdin.readable.pipeThrough(new TextDecoderStream())) {
  const lines = (rest + text).split("\n");
  rest = lines.pop() ?? "";
  for (const line of lines) answer(JSON.parse(line)).then((said) => console.log(JSON.stringify(said)));
}
await client.close();
