"""Tests that the I/O thread wakes for every request, renewal and expiry."""
from __future__ import annotations

import itertools
import select
import socket
import sys
import threading
import time
import types
import unittest
from typing import Any
from unittest import mock

import distrilock
from distrilock import _waiting
from test_client import SERVERS, TIMEOUT, FakeServer, SkippingClock


class TimerTest(unittest.TestCase):
    def test_lock_is_renewed_after_many_others_have_come_and_gone(self) -> None:
        with FakeServer({}) as server, distrilock.connect(server.url) as client:
            client.acquire("a", ttl=6)
            for _ in range(100):
                client.acquire("a").release()
            server.next_ops(2 + 2 * 100)
            self.assertEqual(server.next_ops(1), ["renew"])

    def test_renewal_that_was_due_during_an_outage_follows_the_resume(self) -> None:
        reachable_at = 0.0

        def delay_connecting() -> None:
            time.sleep(max(reachable_at - time.monotonic(), 0))

        with distrilock.connect(SERVERS[0], grace=300, access_key=delay_connecting) as client:
            with client.lock("a", ttl=6) as lock:
                reachable_at = time.monotonic() + 2.2
                lock._session._wire.socket.shutdown(socket.SHUT_RDWR)
                self.assertFalse(lock.lost.wait(6))

    def test_loss_is_reported_for_a_lock_that_a_ping_had_to_confirm(self) -> None:
        clock, lost = SkippingClock(), threading.Event()
        with FakeServer({"validFor": 3_600_000}) as server, mock.patch("distrilock._clock.now", clock.now):
            server.before["acquire"] = lambda: clock.skip(3_600)
            server.responses["ping"] = {"validFor": 3_000}
            with distrilock.connect(server.url) as client:
                client.acquire("a", on_lost=lambda _: lost.set())
                server.responses["ping"] = {}
                self.assertTrue(lost.wait(TIMEOUT))

    def test_interrupted_wake_up_does_not_delay_the_next_request(self) -> None:
        def trace(frame: types.FrameType, event: str, _: object) -> Any:
            if frame.f_code.co_name == "post" and event == "line" and next(lines) == line:
                raise KeyboardInterrupt
            return trace

        with FakeServer({}) as server, mock.patch("distrilock._clock.SLICE_SECONDS", 2 * TIMEOUT):
            with distrilock.connect(server.url) as client:
                [session] = client._sessions
                for line in itertools.count():  # noqa: B007 (`trace` reads it)
                    lines = itertools.count()
                    time.sleep(0.05)  # Let the I/O thread fall asleep.
                    try:
                        sys.settrace(trace)
                        session.run(lambda: None)
                        break
                    except KeyboardInterrupt:
                        _waiting.run(session.ping().result(TIMEOUT))
                    finally:
                        sys.settrace(None)
        self.assertGreater(line, 0)

    def test_client_works_without_poll(self) -> None:
        with mock.patch("distrilock._mailbox.select", mock.Mock(["select"], select=select.select)):
            with distrilock.connect(SERVERS[0]) as client, client.lock("a", ttl=600) as lock:
                lock.renew()
