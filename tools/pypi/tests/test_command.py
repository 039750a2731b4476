"""The `distrilock` command."""
import os
import shutil
import signal
import subprocess


def test_node_is_not_on_the_path():
    assert not shutil.which("node") and not shutil.which("npm")


def test_the_server_is_the_started_process_and_drains_on_sigterm(server):
    process, _ = server
    assert os.path.basename(os.readlink(f"/proc/{process.pid}/exe")) == "deno"
    process.send_signal(signal.SIGTERM)
    assert process.wait(20) == 0


def test_lock_returns_the_status_of_its_program_and_ignores_the_project(server, tmp_path):
    for name in ("package.json", "deno.json"):
        (tmp_path / name).write_text("{ invalid")
    command = ["distrilock", "lock", "--server", server[1], "job", "--", "/bin/sh", "-c", "exit 7"]
    assert subprocess.run(command, cwd=tmp_path).returncode == 7


def test_the_program_under_a_lock_inherits_no_ignored_signals_from_python(server):
    script = "ulimit -c 0; kill -XFSZ $$"
    command = ["distrilock", "lock", "--server", server[1], "job", "--", "/bin/sh", "-c", script]
    assert subprocess.run(command).returncode in (-signal.SIGXFSZ, 128 + signal.SIGXFSZ)
