"""What a test can do with the fixture `distrilock_server`."""
import asyncio
import datetime
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import freezegun
import pytest
import time_machine

import distrilock
import distrilock.aio

client = distrilock.create_client()
other = distrilock.create_client()


def nightly(runs):
    return client.once("nightly", lambda _, context: runs.append(context.due), schedule="0 3 * * *", tz="UTC").ran


def wait_until(condition):
    until = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.01)


@pytest.mark.parametrize("repetition", range(2))
def test_nothing_remains_of_an_earlier_test(distrilock_server, repetition):
    lock = client.acquire("lock", wait=0)
    assert (lock.token, lock.values) == (1, {})
    lock.set_value("left")
    assert client.lease("lease", ttl="1d", wait=0).is_new
    client.acquire("rate", at_least="1d", wait=0).release()
    client.acquire("pool", slots=2 + repetition, wait=0)
    runs = []
    assert client.once("job", lambda _, context: runs.append(context.due), every="1h")
    assert runs[0].timestamp() < time.time() + 3_600
    distrilock_server.advance("23h")
    distrilock_server.start_outage()


def test_lose_lock(distrilock_server):
    for _ in range(50):
        lock = client.acquire("a")
        distrilock_server.lose_lock("a")
        assert not lock.held
    lease = client.lease("a", ttl="1h")
    distrilock_server.lose_lock("a")
    pytest.raises(distrilock.LockLostError, lease.renew)
    with pytest.raises(distrilock.LockLostError, match="nobody holds it"):
        distrilock_server.lose_lock("a")


def test_a_lock_survives_a_short_outage_but_not_a_long_one(distrilock_server):
    lock = client.acquire("a")
    distrilock_server.advance("1d")
    distrilock_server.start_outage()
    pytest.raises(distrilock.ConnectionError, other.acquire, "b", wait=0)
    distrilock_server.end_outage()
    distrilock_server.advance("1d")
    assert lock.held and client.who("a")["held"]

    distrilock_server.start_outage()
    distrilock_server.advance("1m")
    distrilock_server.end_outage()
    assert not lock.held
    assert client.acquire("a", wait=0).token > lock.token


def test_advance_ends_leases_and_minimum_holds_on_time(distrilock_server):
    client.lease("lease", ttl="1h")
    client.acquire("rate", at_least="1h").release()
    distrilock_server.advance("59m")
    for name in ("lease", "rate"):
        pytest.raises(distrilock.LockBusyError, other.acquire, name, wait=0)
    distrilock_server.advance(datetime.timedelta(minutes=1))
    other.acquire(["lease", "rate"], wait=0)
    pytest.raises(distrilock.InvalidRequestError, distrilock_server.advance, -1)


def test_advance_keeps_live_locks_and_waiters(distrilock_server):
    with distrilock.connect(grace=0) as graceless, ThreadPoolExecutor() as threads:
        kept = [client.acquire("plain"), client.acquire("renewed", ttl=10), graceless.acquire("graceless")]
        limited = client.acquire("limited", max_hold="1h")
        waiter = threads.submit(other.acquire, "plain")
        wait_until(lambda: client.who("plain")["waiting"])
        for _ in range(3):
            distrilock_server.advance("1d")
        is_held = [lock.held and bool(client.who(lock.name)["held"]) for lock in (*kept, limited)]
        kept[0].release()
        assert waiter.result(5).held
        assert is_held == [True, True, True, False]


def test_a_job_runs_again_tomorrow(distrilock_server):
    runs = []
    assert [nightly(runs), nightly(runs)] == [True, False]
    distrilock_server.advance("1d")
    assert [nightly(runs), nightly(runs)] == [True, False]
    assert runs[1] - runs[0] == datetime.timedelta(days=1)


@pytest.mark.parametrize("year", [2020, 2040])
@pytest.mark.parametrize("travel", [freezegun.freeze_time, lambda to: time_machine.travel(to, tick=False)])
def test_jobs_follow_a_fake_clock(distrilock_server, travel, year):
    runs, lock = [], client.acquire("a", ttl=10)
    with travel(datetime.datetime(year, 5, 1, 12, tzinfo=datetime.timezone.utc)) as fake:
        assert [nightly(runs), nightly(runs)] == [True, False]
        fake.move_to(datetime.datetime(year, 5, 2, 12, tzinfo=datetime.timezone.utc))
        assert [nightly(runs), nightly(runs)] == [True, False]
        distrilock_server.advance("1d")
        assert nightly(runs)
    assert [due.isoformat() for due in runs] == [f"{year}-05-0{day}T03:00:00+00:00" for day in (1, 2, 3)]
    assert lock.held


def test_asyncio(distrilock_server):
    async def main():
        async with distrilock.aio.lock("a"):
            distrilock_server.lose_lock("a")

    pytest.raises(distrilock.LockLostError, asyncio.run, main())


def test_subprocesses_share_the_server_and_its_time(distrilock_server):
    client.acquire("a")
    assert subprocess.run(["distrilock", "lock", "--wait", "0", "a", "--", "/bin/true"]).returncode == 75
    job = "import distrilock; print(distrilock.connect().once('j', lambda *_: None, every='1w').ran)"
    outputs = []
    for duration in (0, 0, "1w"):
        distrilock_server.advance(duration)
        outputs.append(subprocess.check_output([sys.executable, "-c", job], text=True).strip())
    assert outputs == ["True", "False", "True"]
