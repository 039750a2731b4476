"""Tests that a forked child leaves alone what it has inherited [I-24]."""
from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import multiprocessing
import os
import signal
import sys
import threading
import traceback
import unittest
import warnings
from typing import Any, Callable, List
from unittest import mock

import distrilock
from distrilock import _process, aio
from test_client import SERVERS, TIMEOUT, is_free, until_waiting

LOST, FAILED = 76, 1  # the exit status of a child that has raised LockLostError, or something else


class ForkTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client, self.other = distrilock.connect(SERVERS[0]), distrilock.connect(SERVERS[0])
        self.addCleanup(self.client.close)
        self.addCleanup(self.other.close)
        self.statuses: List[int] = []

    def fork(self) -> bool:
        """Returns True in the child. The parent waits for the child, and records its exit status."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns if there are threads.
            pid = os.fork()
        if pid == 0:
            signal.alarm(int(TIMEOUT))
            return True
        self.statuses.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        return False

    def run_forking(self, program: Callable[[], object]) -> None:
        """Runs a function that forks, and keeps its children from returning to the test runner."""
        parent, status = os.getpid(), 0
        try:
            program()
        except BaseException as error:
            if os.getpid() == parent:
                raise
            status = LOST if isinstance(error, distrilock.LockLostError) else getattr(error, "code", FAILED)
            if isinstance(error, AssertionError):
                traceback.print_exc()
        finally:
            if os.getpid() != parent:
                os._exit(status)

    def test_child_that_leaves_a_block_does_not_end_it(self) -> None:
        blocks = {
            "lock": lambda: self.client.lock("forked"),
            "acquire": lambda: self.client.acquire("forked"),
            "lease": lambda: self.client.lease("forked", ttl=600),
            "restored": lambda: self.client.restore_lease("forked", self.other.lease("forked", ttl=600).key),
            "attempt": lambda: self.client.lease("forked", ttl=600, key="job-1", attempt=0),
        }

        def program(block: Callable[[], Any]) -> None:
            with block():
                if self.fork():
                    sys.exit(0)
                if self.fork():
                    return
                self.assertFalse(is_free(self.other, "forked"))

        for name, block in blocks.items():
            with self.subTest(name):
                self.statuses.clear()
                self.run_forking(lambda: program(block))
                self.assertEqual(self.statuses, [0, LOST])
                self.assertTrue(is_free(self.other, "forked"))

    def test_worker_cannot_use_an_inherited_lease_but_can_restore_it(self) -> None:
        def worker() -> None:
            self.assertEqual(lease.remaining(), 0)
            with self.assertRaisesRegex(distrilock.LockLostError, "parent process.*restore_lease"):
                lease.renew(1)
            self.assertFalse(lease.release())
            self.client.restore_lease(lease.name, lease.key).renew("6000s")

        with self.client.lease("forked", ttl=600) as lease:
            process = multiprocessing.get_context("fork").Process(target=worker)
            process.start()
            process.join(TIMEOUT)
            self.assertEqual(process.exitcode, 0)
            self.assertGreater(lease.remaining(), 500)
            self.assertGreater(self.other.restore_lease("forked", lease.key).remaining(), 5000)

    def test_child_does_not_end_an_asyncio_lease_or_lock(self) -> None:
        async def hold() -> None:
            await stack.enter_async_context(client.lock("forked-lock"))
            await stack.enter_async_context(await client.lease("forked", ttl=600))

        def program() -> None:
            if self.fork():
                asyncio.run(stack.aclose())

        client, stack = aio.create_client(SERVERS[0]), contextlib.AsyncExitStack()
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            loop.run_until_complete(hold())
            self.run_forking(program)
            are_free = [is_free(self.other, name) for name in ("forked", "forked-lock")]
            loop.run_until_complete(stack.aclose())
            loop.run_until_complete(client.close())
        self.assertEqual((self.statuses, are_free), ([LOST], [False, False]))

    def test_child_does_not_get_the_lease_that_its_parent_is_waiting_for(self) -> None:
        holder = self.other.acquire("forked")

        def fork(*_: object) -> None:
            if not self.fork():
                holder.release()

        def interrupt() -> None:
            until_waiting(self.other, "forked")
            os.kill(os.getpid(), signal.SIGUSR1)

        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, fork))
        threading.Thread(target=interrupt).start()
        self.run_forking(lambda: self.client.lease("forked", ttl=600).release())
        self.assertEqual(self.statuses, [LOST])

    def test_child_does_not_finish_a_release_that_its_parent_has_begun(self) -> None:
        lease, find_session = self.client.lease("forked", ttl=600), self.client._any_session
        were_free: List[bool] = []

        def fork_first() -> Any:  # as a signal handler might
            if not self.fork():
                were_free.append(is_free(self.other, "forked"))
            return (yield from find_session())

        with mock.patch.object(self.client, "_any_session", fork_first):
            self.run_forking(lease.release)
        self.assertEqual((self.statuses, were_free), ([0], [False]))

    def test_child_leaves_a_block_while_another_thread_was_joining_its_lock(self) -> None:
        def program() -> None:
            with concurrent.futures.ThreadPoolExecutor(1) as thread, self.client.lock("forked") as lock:
                thread.submit(lock._sections_mutex.acquire).result()
                if self.fork():
                    sys.exit(0)
                thread.submit(lock._sections_mutex.release).result()

        self.run_forking(program)
        self.assertEqual(self.statuses, [0])

    def test_child_records_no_result_for_a_job_and_keeps_its_exit_status(self) -> None:
        def work(*_: object) -> None:
            for status in (0, 3):
                if self.fork():
                    sys.exit(status)
            if not self.fork():
                raise ZeroDivisionError

        with self.assertRaises(ZeroDivisionError):
            self.run_forking(lambda: self.client.once("forked-job", work, schedule="@yearly"))
        [job] = self.client.jobs("forked-job")
        self.client.remove_job("forked-job")
        self.assertEqual((self.statuses, [run["outcome"] for run in job["runs"]]), ([0, 3, LOST], ["failed"]))

    def test_child_of_a_leader_does_not_campaign(self) -> None:
        leaders: List[bool] = []

        def work(lock: distrilock.Lock) -> None:
            if self.fork():
                raise ZeroDivisionError
            if self.fork():
                return
            leaders.append(self.other.leader("forked")["token"] == lock.token)
            self.client.close()

        self.run_forking(lambda: self.client.lead("forked", work))
        self.assertEqual((self.statuses, leaders), ([FAILED, LOST], [True]))

    def test_child_of_an_asyncio_leader_does_not_campaign(self) -> None:
        async def lead() -> None:
            async with aio.connect(SERVERS[0]) as client:
                await asyncio.wait_for(client.lead("forked", work), TIMEOUT)

        async def work(lock: aio.Lock) -> None:
            # A real child would share the event loop's descriptors with this process.
            lock._process = _process.Process()

        with self.assertRaisesRegex(distrilock.LockLostError, "parent process"):
            asyncio.run(lead())

    def test_child_cannot_share_the_lock_of_its_parent(self) -> None:
        def program() -> None:
            with self.client.lock("forked") as lock:
                if self.fork():
                    self.assertFalse(is_free(self.client, "forked", reentrant=True))
                    with self.client.lock("forked", within=lock):
                        os._exit(0)

        self.run_forking(program)
        self.assertEqual(self.statuses, [LOST])

    def test_child_that_closes_a_watch_and_the_client_leaves_them_to_the_parent(self) -> None:
        def program() -> None:
            with self.client, self.client.watch("forked") as events:
                if self.fork():
                    return
                self.assertTrue(is_free(self.client, "forked"))
                self.assertEqual(next(events)["event"], "granted")

        self.run_forking(program)
        self.assertEqual(self.statuses, [0])
