"""Tests threads that nest the same two locks in opposite order [P-195]."""
from __future__ import annotations

import concurrent.futures
import contextvars
import os
import unittest
from unittest import mock

import distrilock
from test_client import SERVERS, TIMEOUT, until_waiting


class CycleTest(unittest.TestCase):
    def setUp(self) -> None:
        self.pool = concurrent.futures.ThreadPoolExecutor()
        self.addCleanup(self.pool.shutdown)
        self.client, self.other = distrilock.connect(SERVERS[0]), distrilock.connect(SERVERS[0])
        self.addCleanup(self.client.close)
        self.addCleanup(self.other.close)

    def start_rival(self) -> concurrent.futures.Future[None]:
        """Starts a thread that holds "b" and waits for "a"."""

        def nest() -> None:
            with self.other.lock("b"), self.other.lock("a"):
                pass

        rival = self.pool.submit(contextvars.Context().run, nest)
        until_waiting(self.client, "a", 1)
        return rival

    def code_of_wait(self, client: distrilock.Client) -> str:
        """Requests "b" while the rival holds it, and returns the error's code."""
        with self.assertRaises(distrilock.LockError) as caught:
            client.acquire("b", wait=0.1)
        return caught.exception.code

    def test_block_that_closes_a_cycle_fails(self) -> None:
        with self.client.lock("a"):
            rival = self.start_rival()
            self.assertEqual(self.code_of_wait(self.client), "DEADLOCK")
        rival.result(TIMEOUT)

    def test_blocks_without_a_client_form_a_cycle_across_their_sessions(self) -> None:
        with mock.patch.dict(os.environ, DISTRILOCK_SERVER=SERVERS[0]), distrilock.lock("a"):
            rival = self.start_rival()
            with self.assertRaises(distrilock.LockError) as caught, distrilock.lock("b", wait=1):
                pass
            self.assertEqual(caught.exception.code, "DEADLOCK")
        rival.result(TIMEOUT)

    def test_second_client_in_one_thread_is_an_ordinary_rival(self) -> None:
        with self.other.lock("b"):
            self.assertEqual(self.code_of_wait(self.client), "TIMEOUT")

    def test_conversion_that_closes_a_cycle_fails(self) -> None:
        def nest() -> None:
            with self.other.lock("b", mode="shared"), self.other.lock("a"):
                pass

        with self.client.lock("a"), self.client.lock("b", mode="shared") as reader:
            rival = self.pool.submit(contextvars.Context().run, nest)
            until_waiting(self.client, "a", 1)
            with self.assertRaises(distrilock.LockError) as caught:
                reader.convert("exclusive", wait=0.1)
            self.assertEqual(caught.exception.code, "DEADLOCK")
        rival.result(TIMEOUT)

    def test_thread_that_has_inherited_a_block_is_no_victim(self) -> None:
        with self.client.lock("a"):
            rival = self.start_rival()
            unrelated = self.pool.submit(contextvars.copy_context().run, self.code_of_wait, self.client)
            self.assertEqual(unrelated.result(TIMEOUT), "TIMEOUT")
        rival.result(TIMEOUT)

    def test_lock_without_a_block_is_no_proof(self) -> None:
        lock = self.client.acquire("a")
        rival = self.start_rival()
        self.assertEqual(self.code_of_wait(self.client), "TIMEOUT")
        self.pool.submit(lock.release).result(TIMEOUT)
        rival.result(TIMEOUT)
