"""Runs the bundled code on the Deno that pip has installed with this package."""
from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

from deno import find_deno_bin  # type: ignore

_BUNDLE = Path(__file__).with_name("bundle")
DENO_ENVIRONMENT = {"DENO_NO_UPDATE_CHECK": "1"}


def deno_command(entry_point: str) -> list[str]:
    flags = json.loads((_BUNDLE / "flags.json").read_bytes())
    return [find_deno_bin(), "run", *flags, str(_BUNDLE / f"{entry_point}.js")]


def main() -> None:
    """The `distrilock` command. Deno replaces this process, so that it gets the signals and sets the exit status."""
    command = [*deno_command("main"), *sys.argv[1:]]
    environment = {**os.environ, **DENO_ENVIRONMENT}
    if sys.platform == "win32":
        # Windows cannot replace a process. Its console sends Ctrl-C to the child as well.
        signal.signal(signal.SIGINT, lambda *_: None)
        sys.exit(subprocess.call(command, env=environment))
    # Python ignores these signals, which the program under `distrilock lock` would inherit.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execve(command[0], command, environment)
