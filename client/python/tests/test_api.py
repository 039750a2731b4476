"""Tests names, defaults, errors, nesting, elections and watches through the synchronous interface."""
from __future__ import annotations

import contextvars
import copy
import datetime
import os
import pickle
import queue
import threading
import unittest
from typing import Any, Iterator
from unittest import mock

import distrilock
from distrilock._errors import as_timeout
from test_client import RELAY, SERVERS, TIMEOUT, FakeServer, command, is_free, run, until_waiting


class ApiTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client, self.other = self.connect(), self.connect()

    def connect(self, server: str = SERVERS[0], **options: Any) -> distrilock.Client:
        client = distrilock.connect(server, **options)
        self.addCleanup(client.close)
        return client

    def assert_deadlock(self, names: Any, **options: Any) -> None:
        with self.assertRaises(distrilock.LockError) as caught, self.client.lock(names, wait=1, **options):
            pass
        self.assertEqual(caught.exception.code, "DEADLOCK")

    def test_invalid_requests_have_their_own_class(self) -> None:
        with self.client.lock("a") as lock:
            for name in ("\ud800", []):
                self.assertRaises(distrilock.InvalidRequestError, self.client.acquire, name)
            self.assertRaises(distrilock.InvalidRequestError, self.client.acquire, "a", mode="wrong")
            lock.check()
        self.assertRaises(distrilock.InvalidRequestError, distrilock.connect, "distrilock://host:port")

    def test_duplicates_are_ignored_and_256_names_fit(self) -> None:
        for count in (1, 256):
            with self.client.lock([f"acc/{n}" for n in range(count)] * 2) as lock:
                self.assertEqual(len(lock.tokens), count)

    def test_semaphore_grows_to_1000_slots_while_in_use(self) -> None:
        with self.client.lock("pool", slots=3, take=3), self.other.lock("pool", slots=1_000, wait=0) as lock:
            self.assertEqual(lock.slot, 3)

    def test_prefix_is_added_and_removed(self) -> None:
        client = self.connect(prefix="app/", name="app/1")
        with client.watch() as events, self.other.lock("a"), client.lock(["a", "app/b"]) as lock:
            self.assertEqual((lock.name, list(lock.tokens)), ("a", ["a", "app/b"]))
            self.assertFalse(is_free(self.other, "app/app/b"))
            self.assertEqual([next(events)["name"] for _ in range(2)], ["a", "app/b"])
            report = client.who("a")
            self.assertEqual((report["name"], report["held"][0]["client"]["name"]), ("a", "app/1"))
            page = client.raw_request("list", after=client.raw_request("list", limit=1)["next"])
            self.assertEqual([one["name"] for one in page["names"]], ["app/b"])
            self.assertTrue(client.raw_request("status")["ok"])
        self.assertRaises(distrilock.InvalidRequestError, client.acquire, "")

    def test_durations_can_be_strings_or_timedeltas(self) -> None:
        with FakeServer({"grace": 90_000}) as server, distrilock.connect(server.url, grace="1.5m") as client:
            self.assertEqual(server.request["grace"], 90_000)
            lock = client.acquire("a", wait="1s", ttl="2h", max_hold="1d", at_least="500ms")
            sent = [server.request[field] for field in ("ttl", "maxHold", "atLeast")]
            self.assertEqual(sent, [7_200_000, 86_400_000, 500])
            lock.renew(datetime.timedelta(minutes=1))
            self.assertEqual(server.request["ttl"], 60_000)
            lock.renew("1h30m500ms")
            self.assertEqual(server.request["ttl"], 5_400_500)
            self.assertRaises(distrilock.InvalidRequestError, lock.renew, "1h30")

    def test_an_address_needs_no_scheme(self) -> None:
        with FakeServer({}) as server, distrilock.connect(server.url.split("://")[1]) as client:
            self.assertEqual(client.acquire("a").name, "a")

    def test_exit_releases_locks_immediately(self) -> None:
        start = "import asyncio, distrilock, signal, sys\nsignal.signal(signal.SIGTERM, lambda *_: sys.exit())\n"
        for program in (
            "distrilock.connect().acquire('a'); signal.raise_signal(signal.SIGTERM)",
            "asyncio.run(distrilock.aio.connect().acquire('a', on_lost=print))",
        ):
            with mock.patch.dict(os.environ, DISTRILOCK_SERVER=SERVERS[0]):
                self.assertEqual(run(start + program), (0, ""))
            self.assertTrue(is_free(self.other, "a"))

    def test_exit_waits_for_the_block_of_a_daemon_thread(self) -> None:
        program = (
            "import distrilock, sys, threading, time\n"
            "distrilock._clock.STOP_WORK_SECONDS = 1\n"
            "client, entered = distrilock.connect(sys.argv[1], grace=8), threading.Event()\n"
            "def work():\n"
            "    with client.lock(sys.argv[2]) as lock:\n"
            "        entered.set()\n"
            "        lock.lost.wait() if sys.argv[2] == 'stops' else time.sleep(60)\n"
            "threading.Thread(target=work, daemon=True).start()\n"
            "entered.wait()\n"
        )
        self.assertEqual(run(program, SERVERS[0], "stops"), (0, ""))
        self.assertTrue(is_free(self.other, "stops"))
        self.assertIn('lock "hangs" was in use', run(program, SERVERS[0], "hangs")[1])
        self.assertFalse(is_free(self.other, "hangs"))

    def test_close_waits_for_the_block_of_another_thread(self) -> None:
        closer = threading.Thread(target=self.client.close)
        with self.assertRaises(distrilock.LockLostError), self.client.acquire("a") as lock:
            closer.start()
            self.assertTrue(lock.lost.wait(TIMEOUT))
            self.assertRaises(distrilock.LockBusyError, self.other.acquire, "a", wait=0.2)
            self.assertTrue(closer.is_alive())
        closer.join()
        self.assertTrue(is_free(self.other, "a"))

    def test_block_that_closes_the_client_keeps_its_lock_until_it_ends(self) -> None:
        with self.assertRaises(distrilock.LockLostError), self.client.lock("a") as lock:
            self.client.close()  # as a signal handler might
            self.assertTrue(lock.lost.wait(TIMEOUT))
            self.assertRaises(distrilock.LockBusyError, self.other.acquire, "a", wait=0.2)
        self.other.acquire("a", wait=5)

    def test_leader_keeps_its_term_after_close_has_returned(self) -> None:
        elected, may_stop = threading.Event(), threading.Event()
        self.addCleanup(may_stop.set)

        def work(lock: distrilock.Lock) -> None:
            elected.set()
            may_stop.wait()

        leader = threading.Thread(target=lambda: self.client.lead("a", work, failover=2))
        leader.start()
        self.assertTrue(elected.wait(TIMEOUT))
        with mock.patch("distrilock._clock.STOP_WORK_SECONDS", 0.1), self.assertWarnsRegex(RuntimeWarning, "stays"):
            self.client.close()
        self.assertRaises(distrilock.LockBusyError, self.other.acquire, "a", wait=3)
        may_stop.set()
        self.other.acquire("a", wait=1)
        leader.join()

    def test_retry_after_survives_pickling_and_copying(self) -> None:
        self.client.acquire("limited", at_least=60).release()
        with self.assertRaises(distrilock.LockBusyError) as caught:
            self.client.acquire("limited", wait=0)
        error = caught.exception
        for same in (error, copy.copy(error), pickle.loads(pickle.dumps(error)), as_timeout(error, "Timed out.")):
            self.assertAlmostEqual(same.retry_after, 45, delta=16)

    def test_pickling_says_what_to_pass_instead(self) -> None:
        with self.client.lock("a") as lock, self.client.lease("b", ttl=60) as lease:
            for value, advice in ((lock, "lock.token"), (lease, "restore_lease")):
                self.assertRaisesRegex(TypeError, advice, pickle.dumps, value)

    def test_candidate_logs_why_it_cannot_campaign(self) -> None:
        client = distrilock.create_client("distrilock://127.0.0.1:1", connect_timeout=0.1)
        threading.Timer(1, client.close).start()
        with self.assertLogs("distrilock") as logs:
            client.lead("boss", print)
        self.assertEqual(["refused" in line for line in logs.output], [True])

    def test_outage_is_also_a_builtin_connection_error(self) -> None:
        with FakeServer({}) as server, distrilock.connect(server.url) as client:
            lock = client.acquire("a")
            server.before["release"] = lambda: "STORE_UNAVAILABLE"
            self.assertRaises(ConnectionError, lock.release)

    def test_request_that_could_wait_for_an_enclosing_block_fails(self) -> None:
        with self.client.lock("a", mode="shared"):
            self.assert_deadlock("a", reentrant=True)
            self.assert_deadlock(["a", "b"], mode="shared")
            self.assertRaisesRegex(distrilock.LockError, "Deadlock", self.client.acquire, "a", mode="shared")
            self.assertRaisesRegex(distrilock.LockError, "Deadlock", self.client.lease, "a", ttl=1, wait=1)
            with self.client.lock(["a", "b"], any=1):
                self.assert_deadlock(["b", "c"], reentrant=True)
        with self.client.acquire("a"):
            self.assert_deadlock("a")

    def test_nested_paths_share_the_lock_or_fail(self) -> None:
        with self.client.lock("docs/a", mode="shared", tree=True) as outer:
            with self.client.lock("docs/a/b", mode="shared", tree=True) as inner:
                self.assertIs(inner, outer)
            self.assert_deadlock("docs/c", mode="shared", tree=True)
            with self.client.lock("src/c", tree=True):
                outer.check()

    def test_last_block_that_shares_a_lock_releases_it(self) -> None:
        def read() -> Iterator[distrilock.Lock]:
            with self.client.lock("a", mode="shared") as lock:
                yield lock

        first, second = read(), read()
        self.assertIs(next(first), next(second))
        next(first, None)
        self.assertFalse(is_free(self.other, "a"))
        next(second, None)
        self.assertTrue(is_free(self.other, "a"))

    def test_reentrant_block_reuses_the_outer_lock(self) -> None:
        with mock.patch.dict(os.environ, DISTRILOCK_SERVER=SERVERS[0]):
            for lock in (self.client.lock, distrilock.lock):
                with lock(["a", "b"]) as outer:
                    with lock("b", mode="shared", reentrant=True, wait=0) as inner:
                        self.assertIs(inner, outer)
                    self.assertRaises(ZeroDivisionError, lock("a", reentrant=True)(lambda: 1 / 0))
                    self.assertFalse(is_free(self.other, "b"))
                self.assertTrue(is_free(self.other, "b"))

    def test_plain_lock_is_not_reused_as_a_path_lock(self) -> None:
        with self.other.lock("a/x", tree=True), self.client.lock("a"):
            self.assertFalse(is_free(self.client, "a", tree=True, reentrant=True))

    def test_lost_lock_cannot_be_reentered(self) -> None:
        with self.assertRaises(distrilock.LockLostError), self.client.lock("a") as lock:
            self.other.raw_request("break", name="a", token=lock.token, reason="test")
            lock.lost.wait(TIMEOUT)
            with self.client.lock("a", reentrant=True):
                self.fail("the block must not run under a lost lock")
        self.assertTrue(is_free(self.client, "a", reentrant=True))

    def test_other_threads_and_requests_do_not_reenter(self) -> None:
        def dependency() -> Iterator[None]:  # Web frameworks suspend these, and reuse the thread.
            with self.client.lock("a", reentrant=True):
                yield

        context, steps, entered = contextvars.copy_context(), dependency(), []
        context.run(next, steps)
        self.assertFalse(is_free(self.client, "a", reentrant=True))
        thread = threading.Thread(
            target=context.run, args=[lambda: entered.append(is_free(self.client, "a", reentrant=True))]
        )
        thread.start()
        thread.join()
        self.assertEqual(entered, [False])
        next(steps, None)

    def test_leader_campaigns_again_after_a_loss_until_the_client_closes(self) -> None:
        terms: queue.Queue[distrilock.Lock] = queue.Queue()

        def work(lock: distrilock.Lock) -> None:
            terms.put(lock)
            lock.lost.wait()
            lock.check()

        client = self.connect(RELAY, grace=0)
        thread = threading.Thread(target=lambda: client.lead("boss", work, value="app1"))
        with self.other.lock("boss"):
            thread.start()
            until_waiting(self.other, "boss")
        first = terms.get(timeout=TIMEOUT)
        self.assertEqual(self.other.leader("boss")["value"], "app1")
        command("cut")
        self.assertGreater(terms.get(timeout=TIMEOUT).token, first.token)
        client.close()
        thread.join()
        self.assertRaises(ZeroDivisionError, self.client.lead, "boss", lambda _: 1 / 0)
        self.assertIsNone(self.other.leader("boss"))

    def test_elections_share_a_session_and_a_failure_of_one_does_not_end_the_others(self) -> None:
        terms: queue.Queue[distrilock.Lock] = queue.Queue()

        def work(lock: distrilock.Lock) -> None:
            terms.put(lock)
            lock.lost.wait()

        def fail(_: distrilock.Lock) -> None:
            first, second = (self.other.who(name)["held"][0]["session"] for name in ("shard/1", "shard/2"))
            self.assertEqual(first, second)
            raise ZeroDivisionError

        client = self.connect(RELAY)
        thread = threading.Thread(target=lambda: client.lead("shard/1", work))
        thread.start()
        term = terms.get(timeout=TIMEOUT)
        self.assertRaises(ZeroDivisionError, client.lead, "shard/2", fail)
        self.assertIsNone(self.other.leader("shard/2"))
        self.assertEqual(self.other.leader("shard/1")["token"], term.token)
        client.close()
        thread.join()

    def test_watch_continues_after_a_disconnect(self) -> None:
        for grace in (0, 30):
            client = self.connect(RELAY, grace=grace)
            client.acquire("mine")
            with client.watch("w/") as events:
                # The server adds its own resync after a resume [P-62].
                changes = (event for event in events if event["event"] != "resync")
                for _ in range(2):
                    self.other.acquire(["unwatched", "w/1"]).release()
                    self.assertEqual([next(changes)["event"] for _ in range(2)], ["granted", "released"])
                    command("cut")
                    self.assertEqual(next(events), {"event": "resync"})
                closer = threading.Timer(0.05, client.close if grace else events.close)
                closer.start()
                self.assertEqual(list(changes), [])
                closer.join()

    def test_watch_buffer_is_bounded(self) -> None:
        with mock.patch("distrilock._watch.EVENTS_MAX", 1), self.client.watch() as events:
            self.client.acquire(["a", "b"]).release()
            self.client.who("a")
            self.assertEqual([next(events)["event"] for _ in range(2)], ["granted", "resync"])
            self.client.acquire("c")
            self.assertEqual(next(events)["name"], "c")
