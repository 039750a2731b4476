"""Tests that the work for one lock does not grow with the number of locks. They count executed lines, not time."""
from __future__ import annotations

import asyncio
import contextlib
import contextvars
import sys
import threading
import tracemalloc
import types
import unittest
from typing import Any, Awaitable, Callable, Iterator, List

import distrilock
from distrilock import aio
from test_client import SERVERS, TIMEOUT

FEW, MANY = 100, 1_000


class Steps:
    """Counts the client's lines in this thread, and in the threads that start later."""

    def __init__(self) -> None:
        self.count = 0

    def trace(self, frame: types.FrameType, _event: str, _argument: object) -> Any:
        if frame.f_globals.get("__package__") != "distrilock":
            return None
        self.count += 1
        return self.trace

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        threading.settrace(self.trace)
        sys.settrace(self.trace)
        try:
            yield
        finally:
            sys.settrace(None)
            threading.settrace(None)


async def start_blocks(client: aio.Client, names: List[str], **options: Any) -> List[asyncio.Task[None]]:
    """Returns one task for each name, which stays in its block until the task is cancelled or the lock is lost."""
    entered: asyncio.Queue[None] = asyncio.Queue()

    async def hold(name: str) -> None:
        async with client.lock(name, **options) as lock:
            entered.put_nowait(None)
            await lock.lost.wait()

    tasks = [asyncio.create_task(hold(name)) for name in names]
    for _ in names:
        await asyncio.wait_for(entered.get(), TIMEOUT)
    return tasks


async def cancel(tasks: List[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class GrowthTest(unittest.TestCase):
    def assert_linear(self, scenario: Callable[[aio.Client, List[str]], Awaitable[None]]) -> None:
        async def run(count: int) -> None:
            async with aio.connect(SERVERS[0]) as client:
                await scenario(client, [f"{self.id()}/{count}/{index}" for index in range(count)])

        def steps_per_lock(count: int) -> float:
            steps = Steps()
            with steps.counting():
                contextvars.Context().run(asyncio.run, run(count))
            return steps.count / count

        self.assertLess(steps_per_lock(MANY), 1.25 * steps_per_lock(FEW))

    def test_renewals(self) -> None:
        async def scenario(client: aio.Client, names: List[str]) -> None:
            for lock in [await client.acquire(name, ttl=600) for name in names]:
                await lock.renew()

        self.assert_linear(scenario)

    def test_waits(self) -> None:
        async def scenario(client: aio.Client, names: List[str]) -> None:
            holder = await client.acquire(names[0])
            waits = [asyncio.create_task(client.acquire(names[0])) for _ in names]
            for wait in waits:
                await holder.release()
                holder = await wait

        self.assert_linear(scenario)

    def test_cancelled_blocks(self) -> None:
        async def scenario(client: aio.Client, names: List[str]) -> None:
            tasks = await start_blocks(client, names)
            holder = await client.acquire(self.id())
            waits = [asyncio.create_task(client.acquire(holder.name)) for _ in names]
            await client.who(holder.name)
            await cancel(tasks)
            await cancel(waits)

        self.assert_linear(scenario)

    def test_closing_with_running_blocks(self) -> None:
        async def scenario(client: aio.Client, names: List[str]) -> None:
            async with contextlib.AsyncExitStack() as stack:
                for name in names:
                    # Each block has its own context, so none is nested in another.
                    await asyncio.create_task(stack.enter_async_context(client.lock(name)))
                    stack.push_async_callback(asyncio.sleep, 0.001)  # The blocks end one at a time.
                closing = asyncio.create_task(client.close())
                await asyncio.sleep(0)
                with self.assertRaises(distrilock.LockLostError):
                    await stack.aclose()
            await closing

        self.assert_linear(scenario)

    def test_tasks_that_share_a_lock(self) -> None:
        async def scenario(client: aio.Client, names: List[str]) -> None:
            async with client.lock(names[0]) as lock:
                await cancel(await start_blocks(client, [lock.name] * len(names), within=lock))

        self.assert_linear(scenario)

    def test_released_locks_leave_no_timers_behind(self) -> None:
        with distrilock.connect(SERVERS[0], grace=300) as client:
            tracemalloc.start()
            self.addCleanup(tracemalloc.stop)
            for _ in range(2_000):
                client.acquire(self.id()).release()
            traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/distrilock/_held.py")])
        self.assertLess(len(traces.traces), 500)
