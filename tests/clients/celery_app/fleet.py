"""The Celery application of the tests. Each task records its start and its end in Redis."""
import json
import os
import time

import redis
from celery import Celery

from distrilock.celery import locked

SOCKET = os.environ["TEST_REDIS"]
store = redis.Redis(unix_socket_path=SOCKET, db=1)
app = Celery("fleet", broker=f"redis+socket://{SOCKET}", backend=f"redis+socket://{SOCKET}?virtual_host=2")
app.conf.update(broker_connection_retry_on_startup=True, beat_scheduler="distrilock.celery:Scheduler")
app.conf.beat_schedule = json.loads(os.environ.get("TEST_BEAT", "{}"))


def record(task, key, event):
    request = task.request
    fields = {"id": request.id, "token": task.token, "retries": request.retries, "pid": os.getpid()}
    store.rpush(key, json.dumps({"event": event, "at": time.time(), **fields}))


def events(key, event="start"):
    return [each for each in map(json.loads, store.lrange(key, 0, -1)) if event in (None, each["event"])]


def work(self, key, seconds=0, failures=0, until=None):
    """Runs for `seconds`, and then until the Redis key `until` exists."""
    record(self, key, "start")
    time.sleep(seconds)
    while until and not store.exists(until):
        time.sleep(0.02)
    record(self, key, "end")
    if self.request.retries < failures:
        raise ValueError("failed as requested")
    return self.token


def declare(name, base, **options):
    def run(self, key, seconds=0, failures=0, until=None):
        return work(self, key, seconds, failures, until)

    retries = {"autoretry_for": (Exception,), "max_retries": 1, "default_retry_delay": 1}
    return app.task(name=name, base=base, bind=True, lazy=False, **retries, **options)(run)


exclusive = declare("exclusive", locked("{key}"))
redelivered = declare("redelivered", locked("{key}"), acks_late=True, reject_on_worker_lost=True)
pooled = declare("pooled", locked("{key}", slots=2))
rated = declare("rated", locked("{key}", rate="3/2s"))
unique = declare("unique", locked("{key}", unique=True))
unique_by_key = declare("unique_by_key", locked("{key}", unique="{key}"), ignore_result=True)


@app.task(name="repeating", base=locked("{key}", unique=True), bind=True)
def repeating(self, key):
    record(self, key, "start")
    if len(events(key)) < 3:
        self.delay(key)


@app.task(name="plain")
def plain(value):
    return value


@app.task(name="tick")
def tick(key):
    store.rpush(key, json.dumps({"event": "start", "at": time.time()}))
