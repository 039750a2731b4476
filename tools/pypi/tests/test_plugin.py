"""Runs pytest in other processes, to see what the plugin does around a test."""
import json
import os
import re
import signal
import statistics
import subprocess
import sys

from test_fixture import wait_until

APPLICATION = """
import asyncio, os, pickle, threading, time
import distrilock, distrilock.aio, pytest

URL, KEY = os.environ["DISTRILOCK_SERVER"], os.environ["DISTRILOCK_ACCESS_KEY"]
connected = distrilock.connect(URL, access_key=KEY)
real_lock = connected.acquire("real")
encrypted = distrilock.create_client(URL.replace("distrilock:", "distrilocks:"), ca_file="missing.pem")
asynchronous = distrilock.aio.create_client()
later, threads = [], []

def in_thread(function, *args):
    def run():
        try:
            function(*args)
        except distrilock.LockError:
            pass
    threads.append(threading.Thread(target=run, daemon=True))
    threads[-1].start()

@pytest.fixture
def early():
    assert not connected.who("real")["held"]  # Only the session with production exists so far.
    return connected.acquire("early")

def test_during(early, distrilock_server):
    assert os.environ["DISTRILOCK_SERVER"] == distrilock_server.url != URL
    assert "DISTRILOCK_ACCESS_KEY" not in os.environ
    later.extend([distrilock.create_client(), distrilock.connect(URL)])
    for client in (connected, encrypted, *later):
        assert not client.who("real")["held"] and client.who("early")["held"]
    assert asyncio.run(asynchronous.who("early"))["held"]
    assert URL.encode() not in pickle.dumps(connected)

    in_thread(later[0].acquire, "early")
    in_thread(connected.lead, "leader", lambda lock: lock.lost.wait())
    while not (connected.who("early")["waiting"] and connected.leader("leader")):
        time.sleep(0.01)

def test_after():
    assert (os.environ["DISTRILOCK_SERVER"], os.environ["DISTRILOCK_ACCESS_KEY"]) == (URL, KEY)
    for thread in threads:
        thread.join(5)
        assert not thread.is_alive()
    for client in (connected, *later):
        assert client.who("real")["held"]
    assert asyncio.run(asynchronous.who("real"))["held"]
    assert real_lock.held
    assert connected.acquire(["early", "leader"], wait=0).token == real_lock.token + 1
"""


def test_no_client_reaches_production_during_a_test_and_all_do_afterwards(pytester, monkeypatch, production):
    monkeypatch.setenv("DISTRILOCK_SERVER", production[0])
    monkeypatch.setenv("DISTRILOCK_ACCESS_KEY", production[1])
    pytester.makepyfile(APPLICATION)
    pytester.runpytest_subprocess("-W", "error", timeout=60).assert_outcomes(passed=2)


MANY_TESTS = """
import distrilock, pytest
client = distrilock.create_client()

@pytest.mark.parametrize("number", range(40))
def test_lock(distrilock_server, number):
    assert client.acquire("a", wait=0).token == 1
"""


def test_xdist_workers_have_their_own_servers(pytester):
    pytester.makepyfile(MANY_TESTS)
    pytester.runpytest_subprocess("-n", "2", timeout=60).assert_outcomes(passed=40)


def test_a_test_takes_under_50_ms(pytester):
    pytester.makepyfile(MANY_TESTS)
    result = pytester.runpytest_subprocess("--durations=0", "--durations-min=0", timeout=60)
    result.assert_outcomes(passed=40)
    seconds = [0.0] * 40
    for duration, number in re.findall(r"^([\d.]+)s \w+ .*\[(\d+)\]$", str(result.stdout), re.MULTILINE):
        seconds[int(number)] += float(duration)
    assert seconds[0] > 0 and statistics.median(seconds) < 0.05


def test_a_run_without_the_fixture_loads_neither_client_nor_server(pytester):
    pytester.makepyfile("""
        import sys
        def test_modules():
            names = {name for name in sys.modules if name.startswith(("distrilock", "deno"))}
            assert names == {"distrilock_server", "distrilock_server._plugin"}
    """)
    pytester.runpytest_subprocess(timeout=60).assert_outcomes(passed=1)


def test_the_server_dies_with_pytest_although_a_forked_child_lives(pytester):
    pytester.makepyfile("""
        import json, os, time
        def test_killed(distrilock_server, _distrilock_process):
            if not (child := os.fork()):
                time.sleep(60)
                os._exit(0)
            with open("pids", "w") as file:
                json.dump([_distrilock_process._process.pid, child], file)
            os.kill(os.getpid(), 9)
    """)
    assert subprocess.call([sys.executable, "-m", "pytest"], stdout=subprocess.DEVNULL) == -signal.SIGKILL
    server, child = json.loads((pytester.path / "pids").read_text())
    try:
        wait_until(lambda: not os.path.exists(f"/proc/{server}/exe"))
    finally:
        os.kill(child, signal.SIGKILL)
