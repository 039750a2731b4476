"""
Tests that a time limit ends every wait. Dramatiq and Prefect enforce theirs with an asynchronous exception, which
unlike a signal does not wake a blocked thread.
"""
from __future__ import annotations

import ctypes
import socket
import threading
import time
import unittest
from concurrent.futures import Future
from typing import Callable
from unittest import mock

import distrilock
from test_client import SERVERS, TIMEOUT, FakeServer, is_free, never, until_waiting


class TimeLimitExceeded(BaseException):
    pass


class TimeLimitTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = distrilock.connect(SERVERS[0])
        self.other = distrilock.connect(SERVERS[0])
        self.addCleanup(self.client.close)
        self.addCleanup(self.other.close)

    def assert_limit_ends(self, call: Callable[[], object], until_blocked: Callable[[], object] = lambda: None) -> None:
        ended: Future[float] = Future()

        def work() -> None:
            try:
                call()
            except TimeLimitExceeded:
                ended.set_result(time.monotonic())

        thread = threading.Thread(target=work, daemon=True)
        thread.start()
        until_blocked()
        time.sleep(0.1)
        raised_at = time.monotonic()
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(TimeLimitExceeded))
        self.assertLess(ended.result(3) - raised_at, 1)

    def test_limit_withdraws_a_request_from_the_queue(self) -> None:
        calls = {
            "lock": lambda name: self.client.lock(name)(never)(),
            "acquire": lambda name: self.client.acquire(name, wait=600),
            "lease": lambda name: self.client.lease(name, ttl=600),
            "once": lambda name: self.client.once(name, never, schedule="@yearly"),
            "lead": lambda name: self.client.lead(name, never),
        }
        for kind, call in calls.items():
            name = f"time-limit/{kind}"
            with self.subTest(kind):
                holder = self.other.acquire(name)
                self.assert_limit_ends(lambda: call(name), lambda: until_waiting(self.other, name))  # noqa: B023
                until_waiting(self.other, name, 0)
                holder.release()
                self.assertTrue(is_free(self.other, name))

    def test_limit_withdraws_a_conversion_and_keeps_the_lock(self) -> None:
        def until_converting(count: int) -> None:
            end = time.monotonic() + TIMEOUT
            while sum("convertingTo" in party for party in self.other.who("a")["held"]) != count:
                self.assertLess(time.monotonic(), end)
                time.sleep(0.01)

        self.other.acquire("a", mode="shared")
        lock = self.client.acquire("a", mode="shared")
        self.assert_limit_ends(lambda: lock.convert("exclusive"), lambda: until_converting(1))
        until_converting(0)
        self.assertEqual((lock.mode, lock.held), ("PR", True))

    def test_limit_ends_the_wait_for_an_event(self) -> None:
        with self.client.watch("time-limit/quiet") as events:
            self.assert_limit_ends(lambda: next(events))

    def test_limit_ends_the_wait_for_a_loss(self) -> None:
        with self.client.lock("a") as lock:
            self.assert_limit_ends(lock.lost.wait)
            self.assert_limit_ends(lambda: lock.lost.wait(600))

    def test_limit_ends_connecting(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            self.assert_limit_ends(lambda: distrilock.connect(address, connect_timeout=600))

    def test_limit_ends_closing_that_waits_for_work(self) -> None:
        with self.assertRaises(distrilock.LockLostError), self.client.lock("a") as lock:
            self.assert_limit_ends(self.client.close, lambda: lock.lost.wait(TIMEOUT))
            self.assertFalse(is_free(self.other, "a"))
        self.other.acquire("a", wait=TIMEOUT)

    def test_limit_ends_closing_that_waits_for_the_server(self) -> None:
        with FakeServer({}) as server, distrilock.connect(server.url) as client:
            server.is_silent = True
            self.assert_limit_ends(client.close, lambda: server.next_ops(2))

    def test_limit_ends_closing_that_waits_for_the_io_thread(self) -> None:
        is_exiting, may_exit = threading.Event(), threading.Event()
        self.addCleanup(may_exit.set)
        [session] = self.client._sessions
        close_sockets = session._close_sockets

        def close_slowly() -> None:
            is_exiting.set()
            may_exit.wait(TIMEOUT)
            close_sockets()

        with mock.patch.object(session, "_close_sockets", close_slowly):
            self.assert_limit_ends(self.client.close, lambda: is_exiting.wait(TIMEOUT))

    def test_long_wait_lasts_its_timeout_even_if_the_application_freezes_the_clock(self) -> None:
        with self.client.lock("a") as lock:
            start = time.monotonic()
            with mock.patch("time.monotonic", return_value=start):
                self.assertFalse(lock.lost.wait(1.2))
            self.assertAlmostEqual(time.monotonic() - start, 1.6, delta=0.4)
