"""
The Python counterpart of ../application.ts, with only its "run" command, and always with new names.

Usage: application.py distrilock|redis-py threads|asyncio PORT
"""

import asyncio
import contextlib
import itertools
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis
import redis.asyncio

import distrilock
import distrilock.aio

LIBRARY, STYLE, PORT = sys.argv[1:]
SERVER = f"distrilock://127.0.0.1:{PORT}"
REDIS = {"port": int(PORT), "max_connections": 1000}
serial = itertools.count()


class Resign(Exception):
    """Ends a campaign after its first term."""


def resign(_lock):
    raise Resign


def lock_arguments(feature, size):
    name = f"python/{next(serial)}"
    if feature == "names":
        return [f"{name}/{index}" for index in range(size)], {}
    if feature == "semaphore":
        return name, {"slots": size, "take": size // 2}
    return ("value/1" if feature == "value" else name), {}


def use(client, feature, size, watches):
    names, options = lock_arguments(feature, size)
    if LIBRARY == "redis-py":
        with client.lock(names, timeout=30):
            pass
    elif feature == "lease":
        client.lease(names, ttl=30).release()
    elif feature == "job":
        client.once(f"job/{next(serial) // 2 % size}", lambda *_: None, every="1h", force=True)
    elif feature == "leader":
        with contextlib.suppress(Resign):
            client.lead(names, resign, value="x" * size)
    else:
        with client.lock(names, **options) as lock:
            if feature == "value":
                lock.set_value("x" * size)
        for events in 2 * watches:
            next(events)


async def use_async(client, feature, size, watches):
    names, options = lock_arguments(feature, size)
    if LIBRARY == "redis-py":
        async with client.lock(names, timeout=30):
            pass
    elif feature == "lease":
        await (await client.lease(names, ttl=30)).release()
    elif feature == "job":
        await client.once(f"job/{next(serial) // 2 % size}", lambda *_: asyncio.sleep(0), every="1h", force=True)
    elif feature == "leader":
        with contextlib.suppress(Resign):
            await client.lead(names, resign, value="x" * size)
    else:
        async with client.lock(names, **options) as lock:
            if feature == "value":
                await lock.set_value("x" * size)
        for events in 2 * watches:
            await events.__anext__()


def run_threads(client, feature, size, tasks, end):
    """Returns the times at which each task has finished each call."""
    with contextlib.ExitStack() as stack:
        watches = [stack.enter_context(client.watch("python/")) for _ in range(size if feature == "watch" else 0)]

        def loop(_task):
            times = [time.monotonic()]
            while times[-1] < end:
                use(client, feature, size, watches)
                times.append(time.monotonic())
            return times

        return list(stack.enter_context(ThreadPoolExecutor(tasks)).map(loop, range(tasks)))


async def run_tasks(client, feature, size, tasks, end):
    async with contextlib.AsyncExitStack() as stack:
        count = size if feature == "watch" else 0
        watches = [await stack.enter_async_context(client.watch("python/")) for _ in range(count)]

        async def loop():
            times = [time.monotonic()]
            while times[-1] < end:
                await use_async(client, feature, size, watches)
                times.append(time.monotonic())
            return times

        return await asyncio.gather(*(loop() for _ in range(tasks)))


def main():
    event_loop = asyncio.new_event_loop()
    if LIBRARY == "redis-py":
        client = (redis if STYLE == "threads" else redis.asyncio).Redis(**REDIS)
    else:
        client = (distrilock if STYLE == "threads" else distrilock.aio).create_client(SERVER)
    for line in sys.stdin:
        _, workload, ms = json.loads(line)
        start, start_cpu = time.monotonic(), time.process_time()
        arguments = client, workload["feature"], workload["size"], workload["tasks"], start + ms / 1000
        loops = run_threads(*arguments) if STYLE == "threads" else event_loop.run_until_complete(run_tasks(*arguments))
        waits = [after - before for times in loops for before, after in zip(times, times[1:])]
        result = {
            "count": len(waits),
            "worstMs": max(waits, default=0) * 1000,
            "elapsedMs": (time.monotonic() - start) * 1000,
            "cpuMicros": (time.process_time() - start_cpu) * 1e6,
        }
        print(json.dumps(result), flush=True)


main()
