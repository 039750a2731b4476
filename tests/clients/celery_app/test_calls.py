"""What needs no worker: declarations, direct calls, enqueuing and schedules."""
import datetime
import decimal
import json
import os
import time
import uuid
from unittest import mock

import pytest
from celery import Celery, Task, schedules
from celery.exceptions import OperationalError, Retry
from conftest import eventually

import distrilock
from distrilock.celery import LockedTask, Scheduler, locked


@pytest.fixture
def app(client):
    app = Celery("calls", broker="memory://localhost")
    app.conf.distrilock_client = client
    return app


def declare(app, base, **options):
    @app.task(name=str(uuid.uuid4()), base=base, bind=True, lazy=False, shared=False, **options)
    def task(self, key, part="all", **extra):
        return self.lock.name

    return task


@pytest.mark.parametrize("options", [
    {"name": ""}, {"name": None}, {"slots": 0}, {"slots": "5"}, {"slots": True}, {"slots": 10_001}, {"rate": 5},
    {"rate": "5"}, {"rate": "0/s"}, {"rate": "5/0s"}, {"rate": "5/minute"}, {"rate": "1.5/s"}, {"rate": "5/1.2.3s"},
    {"rate": "5/s", "slots": 2}, {"unique": ""}, {"unique": ["key"]}, {"unique_for": "5m"},
    {"unique": True, "unique_for": 0}, {"unique": True, "unique_for": "soon"},
    {"name": "{typo}"}, {"name": "{}"}, {"name": "{self}"}, {"name": "{key"}, {"unique": "{typo.id}"},
], ids=str)
def test_invalid_declaration_is_refused_before_any_call(app, options):
    with pytest.raises(distrilock.InvalidRequestError):
        declare(app, locked(**{"name": "a", **options}))


@pytest.mark.parametrize("option", ["unique", "unique_on", "once", "slots"])
def test_option_outside_locked_is_refused(app, option):
    with pytest.raises(distrilock.InvalidRequestError, match=option):
        declare(app, locked("a"), **{option: True})


def test_name_that_the_arguments_cannot_fill_is_explained(app):
    with pytest.raises(distrilock.InvalidRequestError, match="serialized"):
        declare(app, locked("{key.id}"))({"id": 1})


def test_base_class_needs_a_name(app):
    with pytest.raises(TypeError, match="base=locked"):
        declare(app, LockedTask)


def test_name_is_the_same_however_the_arguments_are_passed(app):
    task = declare(app, locked("{key}/{part}"))
    assert {task(1), task(key=1), task(1, "all"), task.apply((1,)).get()} == {"1/all"}
    assert task("{part}") == "{part}/all"
    assert declare(app, locked(lambda key, part: key.lower()))("A") == "a"


def test_direct_and_eager_calls_raise_if_they_are_blocked(app, client, key):
    task = declare(app, locked("{key}", unique=True))
    app.conf.task_always_eager = True
    with client.lock(key):
        with pytest.raises(distrilock.LockBusyError):
            task(key)
        assert isinstance(task.delay(key).result, distrilock.LockBusyError)
    assert task.delay(key).get() == key
    assert not hasattr(task, "token")


def test_task_keeps_the_applications_task_class(client):
    class InContext(Task):
        def __call__(self, *args):
            return f"{self.run(*args)} in context"

    app = Celery(task_cls=InContext, set_as_current=False)
    app.conf.distrilock_client = client
    assert declare(app, locked("{key}"))("a") == "a in context"


def test_busy_error_of_the_tasks_own_code_is_a_failure(app, client, key):
    @app.task(base=locked("outer"), shared=False)
    def task():
        client.acquire(key, wait=0)

    task.push_request(id="delivery", called_directly=False, args=(), kwargs={})
    with client.lock(key), pytest.raises(distrilock.LockBusyError):
        task()


def test_task_that_calls_itself_is_not_sent_again(app, key):
    @app.task(base=locked("{key}"), shared=False)
    def task(key):
        task(key)

    task.push_request(id="delivery", called_directly=False, args=(key,), kwargs={})
    with pytest.raises(distrilock.LockBusyError):
        task(key)


def deliver(app, task, *args):
    """Enqueues a task, and runs it as a worker that has received `args` as JSON."""
    with mock.patch.object(app, "send_task") as send:
        task.delay(*args)
    options = send.call_args.kwargs
    received = json.loads(json.dumps(args))
    return lambda: task.apply(received, task_id=options["task_id"], headers=options["headers"]).get()


def test_worker_frees_the_callers_name_although_the_arguments_have_changed_type(app, client, key):
    deliver(app, declare(app, locked("{key}", unique="{part}")), key, (1, 2))()
    assert client.raw_request("list", prefix=key)["names"] == []


def test_breaking_the_mark_of_a_running_task_does_not_fail_it(app, client, key):
    @app.task(base=locked("{key}", unique=True), shared=False)
    def task(key):
        [mark] = client.raw_request("list", prefix=f"{key}/unique/")["names"]
        client.raw_request("break", name=mark["name"], token=mark["held"][0]["token"], reason="purged")
        return "done"

    assert deliver(app, task, key)() == "done"


def test_deferred_task_keeps_its_callers_name(app, client, key):
    task = declare(app, locked("{key}", unique="{part}"))
    with mock.patch.object(app, "send_task") as send:
        task.delay(key, (1, 2))
        sent = send.call_args.kwargs
        delivery = {"id": sent["task_id"], "headers": sent["headers"], "args": [key, [1, 2]], "kwargs": {}}
        task.push_request(called_directly=False, **delivery)
        with client.lock(key), pytest.raises(Retry):
            task(key, [1, 2])
    assert [each["name"][-6:] for each in client.raw_request("list", prefix=key)["names"]] == ["(1, 2)"]


def test_worker_warns_if_its_subject_cannot_free_the_task(app, key, caplog):
    task = declare(app, locked("{key}", unique=True))
    server = os.environ["TEST_GUARDED"]
    keys = json.loads(os.environ["TEST_ACCESS_KEYS"])
    web, worker = (distrilock.connect(server, access_key=keys[subject]) for subject in ("web", "worker"))
    for caller, expected in ((worker, False), (web, True)):
        app.conf.distrilock_client = caller
        run = deliver(app, task, key)
        app.conf.distrilock_client = worker
        run()
        assert ("same subject" in caplog.text) is expected


def test_blocked_task_returns_when_the_rate_allows_and_backs_off(app, key):
    task = declare(app, locked("{key}", rate="1/m"))
    task(key)
    headers, countdowns = {"tenant": "a"}, []
    for _ in range(12):
        task.push_request(id="delivery", called_directly=False, args=(key,), kwargs={}, retries=2, headers=headers)
        with mock.patch.object(app, "send_task") as send, pytest.raises(Retry):
            task(key)
        options = send.call_args.kwargs
        assert (options["task_id"], options["retries"], options["headers"]["tenant"]) == ("delivery", 2, "a")
        headers = options["headers"]
        countdowns.append(options["countdown"])
    assert 55 < countdowns[0] < 62 and 70 < countdowns[-1] < 120


def test_uniqueness_compares_all_arguments_unless_it_names_some(app, key):
    task, other = declare(app, locked("{key}", unique=True)), declare(app, locked("{key}", unique=True))
    extra = {"amount": decimal.Decimal("1.5"), "day": datetime.date(2027, 1, 1)}
    first = task.delay(key, **extra)
    assert task.delay(part="all", key=key, **dict(reversed(extra.items()))).id == first.id
    assert len({first.id, task.delay(key, "some", **extra).id, other.delay(key, **extra).id}) == 3
    narrow = declare(app, locked("{key}", unique="{part}"))
    assert narrow.delay(key, a=1).id == narrow.delay(key, a=2).id != narrow.delay(key, "some").id
    with pytest.raises(distrilock.InvalidRequestError, match="unique="):
        task.delay(key, object())


def test_call_with_a_callback_is_never_dropped(app, key):
    task = declare(app, locked("{key}", unique=True))
    assert task.delay(key).id != task.apply_async((key,), link=task.si("next")).id


def test_task_that_the_broker_refuses_is_not_pending(app, key):
    task = declare(app, locked("{key}", unique=True))
    with mock.patch.object(app, "send_task", side_effect=OperationalError), pytest.raises(OperationalError):
        task.delay(key)
    with mock.patch.object(app, "send_task") as send:
        task.delay(key)
    send.assert_called_once()


def test_lost_message_blocks_only_for_unique_for_after_its_due_time(app, key):
    task = declare(app, locked("{key}", unique=True, unique_for="500ms"))
    in_a_minute = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(minutes=1)
    options = {"now": {}, "countdown": {"countdown": 60}, "eta": {"eta": in_a_minute}}
    ids = {part: task.apply_async((key, part), **each).id for part, each in options.items()}
    eventually(lambda: task.delay(key, "now").id != ids["now"], 10)
    time.sleep(0.5)
    assert [task.delay(key, part).id for part in ("countdown", "eta")] == [ids["countdown"], ids["eta"]]


def test_unique_call_fails_without_the_server(app):
    app.conf.distrilock_client = distrilock.create_client("127.0.0.1:1", connect_timeout=0.1)
    with pytest.raises(distrilock.ConnectionError):
        declare(app, locked("{key}", unique=True)).delay("a")


class Irregular(schedules.BaseSchedule):
    def __reduce__(self):
        return Irregular, ()


@pytest.mark.parametrize("schedule", [
    schedules.crontab(minute=0, hour=3),
    schedules.crontab(minute="*/7", hour="1-5,22", day_of_week="sun,wed"),
    schedules.crontab(minute=30, hour=4, day_of_week="mon", day_of_month="1-7", month_of_year="*/3"),
    schedules.crontab(minute=0, hour=0, day_of_month=31),
    datetime.timedelta(days=1),
    datetime.timedelta(days=30),
    datetime.timedelta(days=400),
    Irregular(),
], ids=str)
def test_schedulers_send_an_entry_once_and_agree_with_celery(app, client, key, tmp_path, schedule):
    app.conf.update(timezone="Asia/Kolkata", beat_schedule={key: {"task": "any", "schedule": schedule}})
    with mock.patch.object(app, "send_task") as send:
        for host in "ab":
            scheduler = Scheduler(app, schedule_filename=str(tmp_path / host))
            scheduler.apply_async(scheduler.schedule[key])
    send.assert_called_once()
    if isinstance(schedule, schedules.crontab):
        [job] = client.jobs(f"beat/calls/{key}")
        expected = time.time() + schedule.remaining_estimate(app.now()).total_seconds()
        assert job["nextDue"] / 1000 == pytest.approx(expected, abs=5)


def test_scheduler_sends_once_in_a_zone_without_a_name(app, key, tmp_path):
    app.conf.timezone = datetime.timezone(datetime.timedelta(hours=2))
    app.conf.beat_schedule = {key: {"task": "any", "schedule": schedules.crontab(minute=0)}}
    scheduler = Scheduler(app, schedule_filename=str(tmp_path / "a"))
    with mock.patch.object(app, "send_task") as send:
        for _ in range(2):
            scheduler.apply_async(scheduler.schedule[key])
    send.assert_called_once()


def test_scheduler_waits_through_an_outage(app, client, key, tmp_path):
    app.conf.beat_schedule = {key: {"task": "any", "schedule": 3600}}
    app.conf.distrilock_client = distrilock.create_client("127.0.0.1:1", connect_timeout=0.1)
    scheduler = Scheduler(app, schedule_filename=str(tmp_path / "a"))
    recover = lambda _: app.conf.update(distrilock_client=client)
    with mock.patch.object(app, "send_task") as send, mock.patch("distrilock.celery._beat.time", sleep=recover):
        scheduler.apply_async(scheduler.schedule[key])
    send.assert_called_once()
