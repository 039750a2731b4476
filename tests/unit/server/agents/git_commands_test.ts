import { deepEqual } from "node:assert/strict";
import { worktreeRewrites } from "../../../../server/agents/git_commands.ts";

const isRewrite = (script: string) => worktreeRewrites(script, import.meta.dirname!).length > 0;

Deno.test("git commands that rewrite the whole worktree are recognized", () => {
  const scripts = [
    "git stash",
    "git stash pop",
    "git stash push -m 'a; b' >/dev/null 2>&1",
    "make && A=1 git -c x=y reset --hard HEAD~",
    "git clean -fd",
    "git checkout -- .",
    "git checkout main",
    "git checkout -b new origin/main",
    "git switch -",
    "git restore .",
    "ls\ngit rebase main",
    "git pull --rebase",
  ];
  deepEqual(scripts.filter((script) => !isRewrite(script)), []);
});

Deno.test("harmless git commands, and mentions of harmful ones, are ignored", () => {
  const scripts = [
    "git stash list",
    "git stash push -- a.ts",
    "git reset HEAD~",
    "git clean -nd",
    "git checkout -b new 2>&1",
    "git checkout git_commands_test.ts",
    "git restore --staged .",
    'git commit -m "one; git stash"',
    "echo git stash",
    "cat <<'EOF' >notes\ngit stash\nEOF",
  ];
  deepEqual(scripts.filter(isRewrite), []);
});

Deno.test("cd and git -C select the worktree", () => {
  deepEqual(worktreeRewrites("cd 'a b' && git -C c stash", "/x"), [{
    command: "git stash",
    directory: "/x/a b/c",
  }]);
});
