"""Real servers for these tests, which tests/clients/python_server_test.ts runs against the installed packages."""
import contextlib
import json
import subprocess
import threading

import pytest

pytest_plugins = ["pytester"]


@contextlib.contextmanager
def serving(directory, *flags):
    """Yields the process and the URL of `distrilock serve`."""
    command = ["distrilock", "serve", "--no-lock-files", "--directory", directory, "--drain-timeout", "1s"]
    command += ["--address", "127.0.0.1:0", "--http-address", "off", *flags]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        ready = next(json.loads(line) for line in process.stderr if '"server.ready"' in line)
        reader = threading.Thread(target=process.stderr.read)
        reader.start()
        try:
            yield process, f"distrilock://{ready['tcp']}"
        finally:
            process.kill()
            reader.join()


@pytest.fixture
def server(tmp_path):
    with serving(tmp_path / "locks") as started:
        yield started


@pytest.fixture(scope="session")
def production(tmp_path_factory):
    """The URL of a server that requires an access key, and that key."""
    directory = tmp_path_factory.mktemp("production")
    new_key = ["distrilock", "access-key", "new", "app", "read,acquire:*", "--key-file", directory / "key"]
    (directory / "keys").write_bytes(subprocess.check_output(new_key))
    with serving(directory / "locks", "--access-keys", directory / "keys") as (_, url):
        yield url, (directory / "key").read_text().strip()
