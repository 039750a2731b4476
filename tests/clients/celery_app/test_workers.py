"""Real workers on a Redis broker. The server's grace period is 4 s."""
import itertools
import json
import os
import signal
import subprocess
import sys
import time

import fleet
import pytest
from celery import chain, chord
from conftest import celery, eventually, worker
from fleet import events, store

import distrilock


def send(task, queue, *args, **kwargs):
    return task.apply_async(args, kwargs, queue=queue)


def most_at_once(key):
    return max(itertools.accumulate(1 if each["event"] == "start" else -1 for each in events(key, None)))


def test_tasks_of_one_name_take_turns_with_growing_tokens_and_keep_their_retries(queue, key):
    results = [send(fleet.exclusive, queue, key, 0.2, failures=1) for _ in range(4)]
    tokens = [result.get(60) for result in results]
    starts = events(key)
    assert most_at_once(key) == 1
    assert [each["token"] for each in starts] == sorted({each["token"] for each in starts})
    assert sorted(each["retries"] for each in starts) == [0] * 4 + [1] * 4
    assert sorted(tokens) == [each["token"] for each in starts if each["retries"]]


def test_blocked_tasks_free_their_workers_and_keep_their_chains(queue, key, client):
    with client.lock(key):
        steps = (fleet.exclusive.si(key).set(queue=queue), fleet.plain.s().set(queue=queue))
        results = [chain(*[step.clone() for step in steps]).delay() for _ in range(8)]
        eventually(lambda: all(result.parent.state == "RETRY" for result in results))
        assert send(fleet.plain, queue, "free").get(10) == "free"
        assert events(key) == []
    assert sorted(result.get(60) for result in results) == [each["token"] for each in events(key)]


def test_slots_and_an_operators_pause_limit_the_tasks(queue, key, client):
    client.raw_request("setLimit", name=key, limit=0)
    results = [send(fleet.pooled, queue, key, 1) for _ in range(5)]
    eventually(lambda: all(result.state == "RETRY" for result in results))
    assert events(key) == []
    client.raw_request("clearLimit", name=key)
    assert all(result.get(60) for result in results)
    assert most_at_once(key) == 2


def test_rate_holds_in_every_window(queue, key):
    assert all(result.get(60) for result in [send(fleet.rated, queue, key) for _ in range(7)])
    times = sorted(each["at"] for each in events(key))
    # A task starts a little after its grant.
    assert min(later - earlier for earlier, later in zip(times, times[3:])) > 1.5


@pytest.mark.parametrize("task", [fleet.exclusive, fleet.pooled], ids=["lock", "slots"])
def test_redelivery_waits_for_the_first_delivery_and_has_a_higher_token(queue, key, task):
    first = send(task, queue, key, until=f"{key}/go")
    eventually(lambda: events(key))
    task.apply_async((key,), queue=queue, task_id=first.id)
    eventually(lambda: first.state == "RETRY")
    store.set(f"{key}/go", 1)
    eventually(lambda: len(events(key, "end")) == 2)
    assert most_at_once(key) == 1
    assert events(key)[0]["token"] < events(key)[1]["token"]


def test_unique_task_is_sent_once_while_it_is_queued_running_or_retrying(queue, key):
    source = (
        "import concurrent.futures as futures, fleet\n"
        f"args = {[key, 0, 1, key + '/go']!r}\n"
        f"call = lambda _: fleet.unique.apply_async(args, queue={queue!r}, countdown=1).id\n"
        "print(*futures.ThreadPoolExecutor(8).map(call, range(100)))"
    )
    callers = [subprocess.Popen([sys.executable, "-c", source], stdout=subprocess.PIPE, text=True) for _ in range(3)]
    [task_id] = {each for caller in callers for each in caller.communicate()[0].split()}
    again = lambda: send(fleet.unique, queue, key, failures=1, until=f"{key}/go")
    eventually(lambda: events(key))
    assert again().id == task_id
    store.set(f"{key}/go", 1)
    eventually(lambda: again().state == "RETRY", 10)
    assert again().id == task_id
    fleet.unique.AsyncResult(task_id).get(60)
    assert [(each["id"], each["retries"]) for each in events(key)] == [(task_id, 0), (task_id, 1)]
    assert again().id != task_id


def test_unique_task_is_free_after_its_last_failure(queue, key):
    send(fleet.unique_by_key, queue, key, failures=9)
    eventually(lambda: len(events(key, "end")) == 2)
    eventually(lambda: send(fleet.unique_by_key, queue, key).id != events(key)[0]["id"], 3)


def test_unique_task_can_enqueue_its_successor(queue, key):
    fleet.repeating.apply_async((key,), queue=queue)
    with worker("solo", "celery"):
        eventually(lambda: len(events(key)) == 3)


def test_unique_tasks_in_a_chord_all_run(queue, key):
    header = [fleet.unique.si(key).set(queue=queue) for _ in range(2)]
    assert len(set(chord(header, fleet.plain.s().set(queue=queue)).delay().get(60))) == 2


@pytest.mark.parametrize("how", ["revoked", "expired"])
def test_discarded_task_does_not_block_its_successor(queue, key, client, how):
    expires = {"expires": 1} if how == "expired" else {}
    first = fleet.unique_by_key.apply_async((key,), queue=queue, countdown=2, **expires)
    assert send(fleet.unique_by_key, queue, key).id == first.id
    if how == "revoked":
        first.revoke()
    eventually(lambda: not client.raw_request("list", prefix=key)["names"], 20)
    assert send(fleet.unique_by_key, queue, key).id != first.id
    assert first.id not in [each["id"] for each in events(key)]


def test_killed_worker_blocks_a_unique_task_only_for_the_grace_period(pool, key):
    with worker(pool, key, 1):
        first = send(fleet.unique_by_key, key, key, 600)
        eventually(lambda: events(key))
        time.sleep(5)  # A task stays unique for longer than the grace period.
        assert send(fleet.unique_by_key, key, key).id == first.id
    with worker(pool, key, 1):
        eventually(lambda: send(fleet.unique_by_key, key, key).id != first.id, 15)
        eventually(lambda: events(key, "end"))


def test_time_limit_frees_a_unique_task_at_once(key):
    with worker("prefork", key, 1):
        first = fleet.unique.apply_async((key, 0, 0, f"{key}/go"), queue=key, time_limit=1)
        eventually(lambda: first.state == "FAILURE")
        store.set(f"{key}/go", 1)
        assert send(fleet.unique, key, key, 0, 0, f"{key}/go").get(60)


def test_task_of_a_killed_child_is_delivered_again_with_a_higher_token(key):
    with worker("prefork", key, 2):
        result = send(fleet.redelivered, key, key, until=f"{key}/go")
        [first] = eventually(lambda: events(key))
        os.kill(first["pid"], signal.SIGKILL)
        store.set(f"{key}/go", 1)
        assert result.get(60) > first["token"]


def test_frozen_delivery_is_fenced_and_fails(pool, key):
    with worker(pool, key, 1) as frozen:
        result = send(fleet.pooled, key, key, until=f"{key}/go")
        [first] = eventually(lambda: events(key))
        os.killpg(frozen.pid, signal.SIGSTOP)
        with worker(pool, f"{key}/other", 1):
            fleet.pooled.apply_async((key, 0, 0, f"{key}/never"), queue=f"{key}/other", task_id=result.id)
            eventually(lambda: len(events(key)) == 2)
            assert events(key)[1]["token"] > first["token"]
            store.set(f"{key}/go", 1)
            os.killpg(frozen.pid, signal.SIGCONT)
            with pytest.raises(distrilock.LockLostError):
                result.get(60)


def test_tasks_come_back_after_an_outage_of_the_server(queue, key):
    server = int(os.environ["TEST_SERVER_PID"])
    result = fleet.unique.apply_async((key,), queue=queue, countdown=1)
    os.kill(server, signal.SIGSTOP)
    try:
        eventually(lambda: result.state == "RETRY")
    finally:
        os.kill(server, signal.SIGCONT)
    result.get(60)
    assert [each["retries"] for each in events(key)] == [0]


def test_two_beats_send_each_period_once_and_one_can_die(key, tmp_path):
    entry = {"task": "tick", "schedule": 2, "args": [key], "options": {"queue": key}}
    beat = lambda name: celery("beat", "--schedule", str(tmp_path / name), TEST_BEAT=json.dumps({key: entry}))
    with worker("solo", key), beat("a"):
        with beat("b"):
            eventually(lambda: len(events(key)) >= 6)
        count = len(events(key))
        eventually(lambda: len(events(key)) >= count + 2)
    times = [each["at"] for each in events(key)]
    assert len(times) <= (times[-1] - times[0]) / 2 + 2
