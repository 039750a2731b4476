// The shell commands of one agent, checked against the claims of another.
import { deepEqual, match } from "node:assert/strict";
import { denial, type McpAgent, Project } from "../../support/agents.ts";

const SETUP = `
  mkdir -p docs 'app/[slug]' && touch src/a.ts src/b.ts docs/x.md docs/gone.md 'app/[slug]/my page.tsx'
  ln -s src link && git add . && git commit -qm second && git branch other && rm docs/gone.md
  touch src/new.ts src/debug.log a.ts && git worktree add -q ../feature`;

/** Runs a test in which the holder has claimed two tracked files and an untracked one. */
function test(name: string, body: (other: McpAgent, holder: McpAgent, project: Project) => Promise<void>) {
  Deno.test(name, async () => {
    await using project = await Project.create();
    await project.run(SETUP);
    const holder = await project.mcp("a");
    for (const path of ["src/a.ts", "src/new.ts", "app/[slug]/my page.tsx"]) await holder.edit(path);
    await body(holder.with({ session_id: "b" }), holder, project);
  });
}

/** Returns the hook's decision on each command. A warning stands in for the decision. */
async function decisionsOn(agent: McpAgent, commands: readonly string[]): Promise<Record<string, string>> {
  const decisions: Record<string, string> = {};
  for (const command of commands) {
    const { systemMessage, hookSpecificOutput } = await agent.bash(command);
    decisions[command] = systemMessage ?? hookSpecificOutput?.permissionDecision ?? "proceed";
  }
  return decisions;
}

async function checkDenied(agent: McpAgent, commands: readonly string[]): Promise<void> {
  const decisions = Object.entries(await decisionsOn(agent, commands));
  deepEqual(decisions.filter(([, decision]) => decision !== "deny"), []);
}

async function checkAllowed(agent: McpAgent, commands: readonly string[]): Promise<void> {
  const decisions = Object.entries(await decisionsOn(agent, commands));
  deepEqual(decisions.filter(([, decision]) => decision !== "proceed"), []);
}

test("git commands that rewrite the worktree are denied, except to the holder", async (other, holder) => {
  const commands = [
    "git stash",
    "git stash -um docs",
    "git stash push -m 'a; b' >/dev/null 2>&1",
    "make && A=1 git -c x=y --no-pager reset --hard HEAD~",
    "git clean -fd",
    "git clean -fd -e node_modules",
    "git clean -fd -e docs",
    "git clean -fd -enode_modules",
    "git checkout -- .",
    "git checkout other",
    "git checkout -f main",
    'git checkout "$branch"',
    "git checkout -b new origin/main",
    "git switch -",
    "git restore .",
    "ls\ngit rebase main",
    "git pull --rebase",
    "git pull -r",
    "git pull --rebase=merges origin main",
    "git merge --abort",
  ];
  await checkDenied(other, commands);
  await checkAllowed(holder, commands);
});

test("git, rm and mv are denied on claimed paths, except to the holder", async (other, holder, project) => {
  const commands = [
    "git restore src",
    "git restore -SW --source HEAD~ src/a.ts",
    "git restore '*.ts'",
    "git -C docs restore :/",
    "git checkout -- src/a.ts",
    "git checkout src/a.ts",
    "git checkout other src/a.ts",
    "git clean -f src",
    "git stash push -m wip -- src/a.ts",
    "git mv src/a.ts src/c.ts",
    "git rm -rf src",
    "rm src/a.ts",
    "nohup rm -rf src",
    "/bin/rm -f -- ./docs/../src/new.ts",
    "rm -rf src/",
    "rm link/a.ts",
    `rm '${project.path}/src/a.ts'`,
    "mv src lib",
    "mv docs/x.md src/a.ts",
    "mv a.ts src",
    "mv -t src a.ts",
  ];
  await checkDenied(other, commands);
  await checkAllowed(holder, commands);
  match(
    denial(await other.bash("ls && rm src/a.ts src/b.ts")),
    /^"rm src\/a\.ts src\/b\.ts" would change files .*\nsrc\/a\.ts: claimed by claude:a/,
  );
});

test("commands are found in compound statements, and their arguments are expanded", async (other) => {
  await checkDenied(other, [
    "if true; then git reset --hard; fi",
    "npm test || { echo failed; git stash; }",
    "out=$(git stash 2>&1)",
    "git clean -fd 2>&1 | tail -n 5",
    "cat >notes <<'EOF'\nit's fine\nEOF\nrm src/a.ts",
    "cd src && rm a.ts",
    "cd docs; cd ../src/db && git -C .. restore a.ts",
    "(cd docs && ls) && rm src/a.ts",
    "cd docs && make && cd - && rm src/a.ts",
    "pushd docs; popd; rm src/a.ts",
    'cd docs && cd "$(git rev-parse --show-toplevel)" && git clean -fd',
    'rm "$PWD/src/a.ts"',
    'export DIR=src; FILE="$DIR/a.ts"; rm "${FILE}"',
    'for file in docs/x.md src/*.ts; do rm "$file"; done',
    "rm -f \\\n  docs/x.md \\\n  src/a.ts",
    "rm src/*.ts",
    "rm -rf *",
    "rm s?c/[a-c].ts",
    "rm src/{a,b}.ts",
    "mv src/a.ts{,.bak}",
    'rm "app/[slug]/my page.tsx"',
    "rm app/\\[slug\\]/my\\ *",
    "timeout 60 env GIT_TRACE=1 git pull -r",
    "bash -lc 'cd src && rm a.ts'",
  ]);
});

test("git commands that leave claimed files alone proceed", async (other) => {
  await checkAllowed(other, [
    "git status && git diff src/a.ts | head; git log --oneline -- src",
    "git add -A && git commit -m 'one; git stash'",
    "git stash list",
    "git stash --help",
    "git stash push -- a.ts",
    "git stash push -m src docs",
    "git reset HEAD~",
    "git reset -- src/a.ts",
    "git clean -nd",
    "git clean -fd docs",
    "cd docs && git clean -fd && git restore .",
    "git checkout -b new 2>&1",
    "git checkout -b new main",
    "git switch -c new",
    "git checkout main && git pull",
    "git pull --rebase=false",
    "git checkout src/b.ts",
    "git checkout docs/gone.md",
    "git checkout other -- src/b.ts",
    "git restore --staged .",
    "git restore '*.md'",
    "git restore -- . ':!src' ':!app'",
    "git rm --cached src/a.ts",
    "git mv src/b.ts src/c.ts",
    "git -C ../feature reset --hard",
    "git worktree remove ../feature",
    "git worktree add .trees/x && cd .trees/x && git checkout other",
    'cd "$(mktemp -d)" && git init && git stash',
  ]);
});

test("rm and mv on other files, and mentions of harmful commands, proceed", async (other) => {
  await checkAllowed(other, [
    "rm -rf node_modules dist /tmp/out ~/.cache/x",
    "rm src/b.ts src/a.ts.bak a.ts",
    "rm -f src/*.log *.ts src/{b,c}.ts",
    "rm -f * 'src/*.ts' ''",
    "rm -rf link",
    "rm ../feature/src/a.ts",
    "cd docs && rm -rf * src",
    "(cd src && ls) && rm a.ts",
    "cd src | cat; rm a.ts",
    'tmp=$(mktemp -d); rm -rf "$tmp" "$tmp/.." $UNSET/src; cd "$tmp" && rm -rf src',
    'file=src/a.ts; read file; rm "$file"',
    "mv docs/x.md src/",
    "mv docs/x.md .",
    "npm rm src && docker rm src",
    "echo git stash # rm src/a.ts",
    "grep -rn 'rm -rf src' .",
    "cat <<'EOF' >notes\ngit stash\n$(rm src/a.ts)\nEOF",
    `git commit -m "$(cat <<'EOF'\nDon't run "git stash" (or\nrm -rf src)\n\ngit reset --hard\nEOF\n)"`,
    "rm docs/x.md; echo 'unterminated",
  ]);
});

test("a stash is checked by its files, and a branch wins over a folder", async (other, _holder, project) => {
  await project.run(`git branch docs
    for file in src/a.ts src/b.ts; do echo x >> $file && git stash push -q -- $file; done`);
  await checkAllowed(other, ["git stash pop", "cd docs && git stash apply"]);
  await checkDenied(other, [
    "git stash pop 1",
    "cd docs && git stash apply 'stash@{1}'",
    "git checkout -f docs",
  ]);
});

test("a worktree with claims cannot be removed or moved", async (other, holder, project) => {
  await project.run("git worktree add -q .trees/nested && git worktree add -q ../trees/outside");
  await holder.hook("Stop");
  for (const path of ["../feature/src/a.ts", ".trees/nested/x", "../trees/outside/y"]) {
    await holder.edit(path);
  }
  await checkDenied(other, [
    "git worktree remove --force ../feature",
    "git worktree remove -f nested",
    "git worktree move ../feature ../renamed",
    "rm -rf ../feature",
    "rm -rf .trees",
    "rm -rf ../trees",
  ]);
  await checkAllowed(other, ["git stash", "git clean -fd", "git worktree list", "git worktree prune"]);
});

test("a claimed directory protects the files in it", async (other, holder) => {
  await holder.claim(["docs"]);
  await checkDenied(other, ["rm docs/x.md", "mv a.ts docs", "git restore docs/gone.md"]);
});

test("a subagent may remove its main agent's files, but not rewrite the worktree", async (_other, holder) => {
  const subagent = holder.with({ agent_id: "one" });
  await checkAllowed(subagent, ["rm src/a.ts", "git restore src"]);
  await checkDenied(subagent, ["git stash", "git restore ."]);
});

test(
  "an idle agent's unfinished edits stay protected, but its reservations do not",
  async (b, a, project) => {
    await a.claim(["docs"]);
    await project.run("distrilock agents init claude --idle-timeout 1ms && sleep 0.1");
    await checkDenied(b, ["rm src/a.ts"]);
    await checkAllowed(b, ["rm docs/x.md"]);
  },
);

test("backslashes separate directories in PowerShell", async (other) => {
  const tool_input = { command: "cd .\\src; git restore .\\a.ts" };
  denial(await other.hook("PreToolUse", { tool_name: "PowerShell", tool_input }));
});
