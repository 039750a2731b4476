"""Tests requests that have the context of a block, but come from another task or thread [I-24]."""
from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import os
import threading
import unittest
from typing import Any, Callable, List, Optional
from unittest import mock

import distrilock
from distrilock import _clock, _nesting, _waiting, aio
from test_client import SERVERS, TIMEOUT, is_free, until_waiting

HINT = 'request for "a" seems to be nested in the block that holds "a".*within=lock'


class Sharer:
    """A child task whose block runs until `finish` is called."""

    def __init__(self, lock: Callable[..., Any], **options: Any) -> None:
        self.entered: asyncio.Future[aio.Lock] = asyncio.Future()
        self._may_finish = asyncio.Event()
        self._task = asyncio.create_task(self._run(lock("a", wait=TIMEOUT, **options)))

    async def _run(self, block: Any) -> None:
        async with block as lock:
            self.entered.set_result(lock)
            await self._may_finish.wait()

    async def start(self) -> Sharer:
        await asyncio.wait([self.entered, self._task], return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()
        return self

    async def finish(self) -> None:
        self._may_finish.set()
        await self._task


class TaskNestingTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().slow_callback_duration = TIMEOUT
        self.client, self.other = await aio.connect(SERVERS[0]), distrilock.connect(SERVERS[0])
        self.addAsyncCleanup(self.client.close)
        self.addCleanup(self.other.close)

    async def enter(self, names: Any = "a", **options: Any) -> aio.Lock:
        async with self.client.lock(names, **options) as lock:
            return lock

    async def test_worker_that_a_block_has_started_waits_for_the_lock(self) -> None:
        jobs: asyncio.Queue[str] = asyncio.Queue()
        steps: List[str] = []

        async def work() -> None:
            async with self.client.lock(await jobs.get(), reentrant=True):
                steps.append("worker")

        async with self.client.lock("a"):
            worker = asyncio.create_task(work())
            jobs.put_nowait("a")
            while not worker.done() and (await self.client.who("a"))["waitingCount"] == 0:
                pass
            steps.append("block")
        await worker
        self.assertEqual(steps, ["block", "worker"])

    async def test_timeout_names_both_locks_and_the_remedy(self) -> None:
        async with self.client.lock("a"):
            for request in (self.client.acquire("a", wait=0.02), self.client.lease("a", ttl=60, wait=0.02)):
                with self.assertRaisesRegex(distrilock.LockBusyError, HINT) as caught:
                    await asyncio.create_task(request)
                self.assertEqual((caught.exception.code, len(caught.exception.blocked_by)), ("TIMEOUT", 1))
            with self.assertRaisesRegex(distrilock.LockBusyError, 'for "a", "b" seems.*holds "a".*all the names'):
                await asyncio.create_task(self.enter(["a", "b"], wait=0.02))

    async def test_long_waits_log_one_warning_per_outer_lock_after_two_seconds(self) -> None:
        with self.assertLogs("distrilock") as logs:
            async with self.client.lock("a"), self.client.lock("b"):
                requests = [self.enter(), self.enter(), self.enter("b", wait=TIMEOUT)]
                children = [asyncio.create_task(request) for request in requests]
                await asyncio.sleep(1)
                self.assertEqual(logs.output, [])
                await asyncio.sleep(3.2)
            await asyncio.gather(*children)
        self.assertEqual(len(logs.output), 2)
        self.assertRegex(min(logs.output), HINT)

    async def test_no_hint_once_the_block_has_finished(self) -> None:
        with mock.patch("logging.Logger.warning") as warn, mock.patch.object(_nesting, "WARNING_SECONDS", 0.5):
            async with self.client.lock("a") as lock:
                sharer = await Sharer(self.client.lock, within=lock).start()
                follow_up = asyncio.create_task(self.enter(wait=0.7))
                await asyncio.sleep(0)
            with self.assertRaises(distrilock.LockBusyError) as caught:
                await follow_up
        await sharer.finish()
        self.assertEqual(("nested" in str(caught.exception), warn.call_count), (False, 0))

    async def test_cancelled_request_that_seems_nested_leaves_the_queue(self) -> None:
        async with self.client.lock("a"):
            child = asyncio.create_task(self.enter())
            await asyncio.to_thread(until_waiting, self.other, "a")
            child.cancel()
            await asyncio.to_thread(until_waiting, self.other, "a", 0)

    async def test_siblings_share_a_lock_at_once_and_the_last_releases_it(self) -> None:
        with mock.patch.dict(os.environ, DISTRILOCK_SERVER=SERVERS[0]):
            for lock in (self.client.lock, aio.lock):
                async with lock("a") as outer:
                    first, second = [await Sharer(lock, within=outer).start() for _ in range(2)]
                await first.finish()
                self.assertTrue(outer.held)
                self.assertFalse(is_free(self.other, "a"))
                await second.finish()
                self.assertTrue(is_free(self.other, "a"))
                self.assertEqual(outer._session._client._is_closed, lock is aio.lock)

    async def test_within_rejects_a_lock_that_cannot_serve_the_request(self) -> None:
        async with self.client.lock(["a", "b"], mode="update") as outer, aio.connect(SERVERS[0]) as second:
            self.assertIs(await self.enter("b", mode="shared", within=outer), outer)
            for names, mode in (("a", "exclusive"), ("c", "shared"), (["a", "c"], "shared")):
                with self.assertRaisesRegex(distrilock.InvalidRequestError, "does not cover"):
                    await self.enter(names, mode=mode, within=outer)
            with self.assertRaisesRegex(distrilock.InvalidRequestError, "another client"):
                await self.enter("c", within=await second.acquire("c"))
            with self.assertRaisesRegex(distrilock.InvalidRequestError, "expected a lock"):
                await self.enter(within=True)
            with self.assertRaisesRegex(TypeError, "Only lock"):
                await self.client.acquire("d", within=outer)
        with self.assertRaisesRegex(distrilock.LockLostError, "already released"):
            await self.enter(mode="shared", within=outer)
        broken = await self.client.acquire("a")
        self.other.raw_request("break", name="a", token=broken.token, reason="test")
        await broken.lost.wait()
        with self.assertRaisesRegex(distrilock.LockLostError, "was lost"):
            await self.enter(within=broken)

    async def test_lock_from_acquire_stays_with_its_holder(self) -> None:
        async def read_and_release() -> None:
            async with self.client.lock("a", mode="shared") as inner:
                await inner.release()

        lock = await self.client.acquire("a", mode="shared")
        async with self.client.lock("a", mode="shared", within=lock):
            await asyncio.create_task(read_and_release())
        self.assertTrue(lock.held)
        await self.client.close()  # would wait and warn if the lock were still in use

    async def test_release_takes_effect_when_the_last_sharer_has_finished(self) -> None:
        lock = await self.client.acquire("a")
        sharer = await Sharer(self.client.lock, within=lock).start()
        await lock.release()
        self.assertFalse(is_free(self.other, "a"))
        await sharer.finish()
        self.assertTrue(is_free(self.other, "a"))

    async def test_reader_neither_releases_nor_converts_the_lock_of_another_reader(self) -> None:
        async with self.client.lock("a", mode="shared") as outer:
            sharer = await Sharer(self.client.lock, mode="shared").start()
            with self.assertRaises(distrilock.LockBusyError):
                await outer.convert("exclusive")
            await outer.release()
            self.assertFalse(is_free(self.other, "a"))
            await sharer.finish()
            self.assertTrue(is_free(self.other, "a"))

    async def test_holder_can_write_after_releasing_a_lock_that_a_reader_shares(self) -> None:
        async def finish_later(sharer: Sharer) -> None:
            await asyncio.to_thread(until_waiting, self.other, "a")
            await sharer.finish()

        async with self.client.lock("a", mode="shared") as outer:
            finished = asyncio.create_task(finish_later(await Sharer(self.client.lock, mode="shared").start()))
            await outer.release()
            await self.enter(wait=3)
        await finished

    async def test_reader_releases_only_its_own_share(self) -> None:
        async def read(outer: aio.Lock) -> None:
            async with self.client.lock("a", mode="shared") as lock:
                self.assertEqual([await lock.release(), await lock.release()], [True, True])
                with self.assertRaises(distrilock.LockLostError):
                    await lock.convert("exclusive")
                await asyncio.create_task(outer.convert("exclusive"))

        async with self.client.lock("a", mode="shared") as outer:
            await asyncio.create_task(read(outer))
            self.assertFalse(is_free(self.other, "a"))

    async def test_reader_does_not_convert_beside_the_follow_up_of_another_reader(self) -> None:
        may_follow = asyncio.Event()

        async def follow(lock: aio.Lock) -> Sharer:
            await may_follow.wait()
            return await Sharer(self.client.lock, mode="shared", within=lock).start()

        async def read() -> asyncio.Task[Sharer]:
            async with self.client.lock("a", mode="shared") as lock:
                return asyncio.create_task(follow(lock))

        async with self.client.lock("a", mode="shared") as outer:
            following = await asyncio.create_task(read())
            may_follow.set()
            follow_up = await following
            with self.assertRaises(distrilock.LockBusyError):
                await outer.convert("exclusive")
            await follow_up.finish()
            may_follow.clear()
            following = await asyncio.create_task(read())
            await outer.convert("exclusive")
            may_follow.set()
            with self.assertRaisesRegex(distrilock.LockLostError, "already released"):
                await following
            await asyncio.create_task(self.enter(within=outer))

    async def test_reader_converts_a_lock_once_it_is_the_only_user(self) -> None:
        is_reading, is_alone, is_writing, may_finish = (asyncio.Event() for _ in range(4))

        async def upgrade() -> None:
            async with self.client.lock("a", mode="shared") as lock:
                is_reading.set()
                await is_alone.wait()
                try:
                    await lock.convert("exclusive")
                    await asyncio.create_task(self.enter(within=lock))
                finally:
                    is_writing.set()
                await may_finish.wait()

        async with self.client.lock("a", mode="shared") as outer:
            reader = asyncio.create_task(upgrade())
            await is_reading.wait()
        is_alone.set()
        await is_writing.wait()
        self.assertEqual(outer.mode, "EX")
        with self.assertRaisesRegex(distrilock.LockLostError, "already released"):
            await self.enter(mode="shared", within=outer)
        may_finish.set()
        await reader

    async def test_readers_that_each_start_the_next_do_not_starve_a_writer(self) -> None:
        is_crawling = True

        async def visit() -> None:
            async with self.client.lock("a", mode="shared"):
                await asyncio.sleep(0.01)
                if is_crawling:
                    visits.append(asyncio.create_task(visit()))
                await asyncio.sleep(0.02)

        visits = [asyncio.create_task(visit())]
        await visits[0]
        try:
            await self.enter(wait=1.5)
        finally:
            is_crawling = False
        await asyncio.gather(*visits)

    async def behind_writer(self, block: Callable[[aio.Lock], Any], **options: Any) -> aio.Lock:
        """Runs `block` in a reader that has outlived the holder, while a writer waits. Returns the writer's lock."""
        is_reading = asyncio.Event()

        async def read() -> None:
            async with self.client.lock("a", mode="shared", **options) as lock:
                is_reading.set()
                await asyncio.to_thread(until_waiting, self.other, "a")
                await block(lock)

        async with self.client.lock("a", mode="shared", **options):
            reader = asyncio.create_task(read())
            await is_reading.wait()
        return (await asyncio.gather(reader, self.client.acquire("a")))[1]

    async def test_reader_in_a_reader_that_has_outlived_the_holder_queues_before_it_shares(self) -> None:
        async def block(lock: aio.Lock) -> None:
            patient = asyncio.create_task(self.enter(mode="shared"))
            await asyncio.to_thread(until_waiting, self.other, "a", 2)
            for wait in (0, 0.02):
                self.assertIs(await asyncio.create_task(self.enter(mode="shared", wait=wait)), lock)
            self.assertIs(await self.enter(mode="shared"), lock)
            self.assertFalse(patient.done())
            self.assertIs(await patient, lock)

        with mock.patch("logging.Logger.warning") as warn:
            await self.behind_writer(block)
        warn.assert_not_called()

    async def test_reader_keeps_waiting_if_the_enclosing_reader_has_finished(self) -> None:
        readers: List[asyncio.Task[aio.Lock]] = []

        async def block(_: aio.Lock) -> None:
            readers.extend(asyncio.create_task(self.enter(mode="shared", wait=wait)) for wait in (0.5, 2.2, None))
            await asyncio.sleep(0)

        writer = await self.behind_writer(block)
        for reader in readers[:2]:
            with self.assertRaises(distrilock.LockBusyError):
                await reader
        await writer.release()
        self.assertGreater((await readers[2]).token, writer.token)

    async def test_reader_with_an_owner_does_not_queue_behind_a_writer(self) -> None:
        async def block(lock: aio.Lock) -> None:
            for ttl in (None, 60):
                inner = await asyncio.create_task(self.enter(mode="shared", owner="job", ttl=ttl))
                self.assertEqual(inner is lock, ttl is None)

        await self.behind_writer(block, owner="job")

    async def test_reader_shares_the_limits_and_callbacks_of_a_busy_lock_only_if_it_has_none(self) -> None:
        callbacks = [{name: lambda _: None} for name in ("on_yield", "on_expiring", "on_lost")]
        for option in ({"max_hold": 60}, {"ttl": 60}, *callbacks):
            for outer_options, options in ((option, {}), ({}, option)):
                async with self.client.lock("a", mode="shared", **outer_options) as outer:
                    self.assertIsNot(await asyncio.create_task(self.enter(mode="shared", **options)), outer)
                    writer = asyncio.create_task(self.enter())
                    await asyncio.to_thread(until_waiting, self.other, "a")
                    inner = await asyncio.create_task(self.enter(mode="shared", **options))
                    self.assertEqual(inner is outer, not options)
                await writer

    async def test_readers_with_limits_that_each_start_the_next_let_a_writer_in(self) -> None:
        tasks: List[asyncio.Task[Any]] = []

        async def read(entered: asyncio.Future[None]) -> None:
            async with self.client.lock("a", mode="shared", ttl=60):
                entered.set_result(None)
                if not tasks:
                    tasks.append(asyncio.create_task(self.enter()))
                    await asyncio.to_thread(until_waiting, self.other, "a")
                await asyncio.sleep(0.02)
                if not tasks[0].done():
                    next_entered: asyncio.Future[None] = asyncio.Future()
                    tasks.append(asyncio.create_task(read(next_entered)))
                    await asyncio.wait([next_entered], timeout=0.5)  # Overlap with the next, unless that queues.

        await read(asyncio.Future())
        await asyncio.wait_for(tasks[0], TIMEOUT)
        await asyncio.gather(*tasks)

    async def test_request_that_shares_a_lock_has_its_options_validated(self) -> None:
        async with self.client.lock("a", mode="shared") as outer:
            for within in (outer, None):
                for option in ({"bogus": 1}, {"wait": "x"}):
                    with self.assertRaises(distrilock.InvalidRequestError):
                        await asyncio.create_task(self.enter(mode="shared", within=within, **option))

    async def test_synchronous_helper_is_told_that_it_cannot_share_the_lock(self) -> None:
        def helper(within: Any) -> None:
            with distrilock.lock("a", within=within, wait=0.02):
                pass

        with mock.patch.dict(os.environ, DISTRILOCK_SERVER=SERVERS[0]):
            async with aio.lock("a") as outer:
                for within in (outer, None):
                    with self.assertRaisesRegex(distrilock.LockError, "Synchronous and asyncio code cannot share"):
                        await asyncio.to_thread(helper, within)

    async def test_reader_shares_no_lock_that_is_being_converted(self) -> None:
        other_reader = self.other.acquire("a", mode="shared")
        async with self.client.lock("a", mode="shared") as outer:
            converted = asyncio.create_task(outer.convert("exclusive"))
            with self.assertRaisesRegex(distrilock.LockBusyError, HINT):
                await asyncio.create_task(self.enter(mode="shared", wait=0.05))
            other_reader.release()
            await converted
            await outer.convert("shared")
            self.assertIs(await asyncio.create_task(self.enter(mode="shared")), outer)

    async def test_reader_shares_no_lock_of_another_owner_or_interface(self) -> None:
        def read() -> distrilock.Lock:
            with distrilock.lock("a", mode="shared") as lock:
                return lock

        async with self.client.lock("a", mode="shared", owner="job") as outer:
            self.assertIsNot(await asyncio.create_task(self.enter(mode="shared")), outer)
            self.assertIs(await asyncio.create_task(self.enter(mode="shared", owner="job")), outer)
        with mock.patch.dict(os.environ, DISTRILOCK_SERVER=SERVERS[0]):
            async with aio.lock("a", mode="shared"):
                self.assertIsInstance(await asyncio.to_thread(read), distrilock.Lock)


class ThreadNestingTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client, self.other = distrilock.connect(SERVERS[0]), distrilock.connect(SERVERS[0])
        self.pool = concurrent.futures.ThreadPoolExecutor(4)
        self.addCleanup(self.client.close)
        self.addCleanup(self.other.close)
        self.addCleanup(self.pool.shutdown)

    def submit(self, **options: Any) -> concurrent.futures.Future[distrilock.Lock]:
        """Enters a block in another thread with the caller's context, as `asyncio.to_thread` does."""

        def enter() -> distrilock.Lock:
            with self.client.lock("a", **options) as lock:
                return lock

        return self.pool.submit(contextvars.copy_context().run, enter)

    def test_thread_waits_unless_it_passes_the_lock(self) -> None:
        with self.client.lock("a") as outer:
            with self.assertRaisesRegex(distrilock.LockBusyError, HINT):
                self.submit(reentrant=True, wait=0.02).result()
            self.assertIs(self.submit(within=outer).result(), outer)
            follow_up = self.submit()
            until_waiting(self.other, "a")
        self.assertGreater(follow_up.result().token, outer.token)

    def test_reader_in_another_thread_passes_a_queued_writer(self) -> None:
        with self.client.lock("a", mode="shared") as outer:
            writer = self.pool.submit(self.other.acquire, "a")
            until_waiting(self.other, "a")
            self.assertIs(self.submit(mode="shared", wait=1).result(), outer)
        writer.result().release()

    def test_thread_cannot_join_a_lock_whose_release_is_decided(self) -> None:
        refusals: List[Optional[BaseException]] = []

        def after_joining(lock: distrilock.Lock, step: Callable[..., Any]) -> Callable[..., Any]:
            """Makes another thread try to share the lock just before a step of its release."""

            def run(*args: Any) -> Any:
                if threading.current_thread() is threading.main_thread():
                    refusals.append(self.submit(within=lock).exception())
                return step(*args)

            return run

        lock = self.client.acquire("a")
        with mock.patch.object(lock._session, "stop_work", after_joining(lock, lock._session.stop_work)):
            lock.release()
        lock = self.client.acquire("a")
        with mock.patch.object(lock, "_release", after_joining(lock, lock._release)), lock:
            pass
        self.assertEqual([type(error) for error in refusals], [distrilock.LockLostError] * 2)

    def test_warning_does_not_extend_a_timeout(self) -> None:
        alarm = mock.Mock()
        steps = _waiting.with_alarm(_waiting.sleep(60), _clock.now() + 10, alarm)
        self.assertAlmostEqual(sum(timeout for _, timeout in steps), 60)
        alarm.assert_called_once()
