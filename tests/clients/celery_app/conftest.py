import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid

import pytest

import distrilock


def eventually(condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
    return result


@contextlib.contextmanager
def celery(*args, **environment):
    """Runs a Celery command in a process group of its own."""
    command = [sys.executable, "-m", "celery", "--quiet", "-A", "fleet", *args]
    process = subprocess.Popen(command, env={**os.environ, **environment}, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def worker(pool, queue, concurrency=4):
    options = ["--pool", pool, "--queues", queue, "--concurrency", str(concurrency), "--hostname", str(uuid.uuid4())]
    return celery("worker", *options, "--without-mingle", "--without-gossip", "--without-heartbeat")


@pytest.fixture(scope="session", params=["prefork", "threads"])
def pool(request):
    return request.param


@pytest.fixture(scope="session")
def queue(pool):
    """The queue of two workers that no test kills."""
    with worker(pool, pool, 2), worker(pool, pool, 2):
        yield pool


@pytest.fixture
def key():
    return f"test/{uuid.uuid4()}"


@pytest.fixture
def client():
    with distrilock.connect() as client:
        yield client
