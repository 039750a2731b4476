"""
How callers wait for the I/O thread.

An operation that waits is a generator (`Steps`), which yields a latch and a timeout instead of blocking.
`run` drives it in a thread, and `aio._run` in a task. After an interrupt or cancellation the driver closes
the generator, so its cleanup code must not yield.
"""
from __future__ import annotations

import _thread
import contextlib
import contextvars
import functools
import math
import sys
import threading
import time
from typing import Any, Callable, Dict, Generator, Iterator, List, Optional, Set, Tuple, TypeVar, cast

from . import _clock as clock
from ._errors import NoResponseError

T = TypeVar("T")
Steps = Generator[Tuple["Latch", float], None, T]  # a timeout of -1 means no limit

BLOCK_SECONDS_MAX = 0.5  # how late a blocked thread may notice its time limit

_is_exiting = False
# Thread or greenlet ids. Not a thread-local, because gevent may patch `threading` after this import.
io_threads: Set[int] = set()
# The calls that `batch_loop_calls` has collected, by event loop.
_batch: contextvars.ContextVar[Optional[Dict[Any, List[Callable[[], object]]]]]
_batch = contextvars.ContextVar("distrilock-batch", default=None)


class Latch:
    """
    A one-shot event that is safe with signal handlers. threading.Event can deadlock: if a handler interrupts
    a waiter and then awaits a response, the I/O thread blocks on the Event's internal lock.
    """

    def __init__(self) -> None:
        self.is_open = False
        self.wakers: Set[Callable[[], object]] = set()  # one per waiter, so an interrupt affects no others

    def open(self) -> None:
        self.is_open = True
        for wake in list(self.wakers):
            try:
                wake()
            except RuntimeError:  # already woken
                pass

    def wait(self, timeout: float = -1) -> Steps[bool]:
        yield self, timeout
        return self.is_open

    def block(self, timeout: float = -1) -> None:
        if not self.is_open and not may_wait():
            raise NoResponseError("Cannot wait for a response in the client's I/O thread.", "UNREACHABLE")
        waiting = threading.Lock()
        waiting.acquire()
        self.wakers.add(waiting.release)
        try:
            if not self.is_open:
                _wait_in_slices(functools.partial(waiting.acquire, True), timeout)
        finally:
            self.wakers.discard(waiting.release)
        exit_daemon_thread()


def join(thread: threading.Thread, timeout: float) -> None:
    """Waits for a thread to exit, unless it has not started yet."""

    def wait(seconds: float) -> bool:
        thread.join(seconds)
        return not thread.is_alive()

    if thread.is_alive():
        _wait_in_slices(wait, timeout)


def _wait_in_slices(wait: Callable[[float], bool], timeout: float) -> None:
    """
    Calls `wait` with short timeouts until it returns True or `timeout` has passed. Dramatiq and Prefect enforce time
    limits with PyThreadState_SetAsyncExc, which does not wake a blocked thread. The exception is raised only when
    the thread next runs Python code.
    """
    left = math.inf if timeout < 0 else timeout
    until = time.monotonic() + left
    while not wait(min(left, BLOCK_SECONDS_MAX)) and left > BLOCK_SECONDS_MAX:
        # The clock alone is not enough, because an application's tests may freeze it.
        left = max(min(left - BLOCK_SECONDS_MAX, until - time.monotonic()), 0)


def run(steps: Steps[T]) -> T:
    """Runs an operation to completion, blocking the calling thread."""
    try:
        while True:
            latch, timeout = next(steps)
            latch.block(timeout)
    except StopIteration as stop:
        return cast(T, stop.value)
    finally:
        steps.close()


def sleep(seconds: float) -> Steps[None]:
    yield Latch(), max(seconds, 0)


def with_alarm(steps: Steps[T], at: float, alarm: Callable[[], object]) -> Steps[T]:
    """Runs an operation, and calls `alarm` once if the operation is still waiting at the time `at`."""
    try:
        while True:
            latch, timeout = next(steps)
            left = max(at - clock.now(), 0)
            if timeout < 0 or timeout > left:
                if (yield from latch.wait(left)):
                    continue
                alarm()
                yield latch, (timeout if timeout < 0 else timeout - left)
                return (yield from steps)
            yield latch, timeout
    except StopIteration as stop:
        return cast(T, stop.value)
    finally:
        steps.close()


def call_in_loop(loop: Any, call: Callable[[], object]) -> None:
    """Schedules a call on an asyncio event loop, from any thread. Does nothing if the loop is closed."""
    batch = _batch.get()
    if batch is not None:
        batch.setdefault(loop, []).append(call)
        return
    try:
        loop.call_soon_threadsafe(call)
    except RuntimeError:  # The loop is closed.
        pass


@contextlib.contextmanager
def batch_loop_calls() -> Iterator[None]:
    """Defers `call_in_loop` to the end of the block, because each wake-up of a loop costs a system call."""
    batch: Dict[Any, List[Callable[[], object]]] = {}
    _batch.set(batch)
    try:
        yield
    finally:
        _batch.set(None)
        for loop, calls in batch.items():
            call_in_loop(loop, functools.partial(_call_all, iter(calls)))


def _call_all(calls: Iterator[Callable[[], object]]) -> None:
    try:
        for call in calls:
            call()
    except BaseException:  # The loop may run again after an interrupt, and the other tasks must not wait for ever.
        _call_all(calls)
        raise


def begin_exit() -> None:
    global _is_exiting
    _is_exiting = True


def may_wait() -> bool:
    """
    Returns False in an I/O thread, where waiting for a response would deadlock. Application code can run
    there if garbage collection finalizes an object that releases a lock.
    """
    return threading.get_ident() not in io_threads


def exit_daemon_thread() -> None:
    """
    Exits a daemon thread during interpreter shutdown, where it would otherwise print an error or report a
    spurious loss. Skips greenlets, because SystemExit would propagate to the main greenlet.
    """
    if _is_exiting:
        thread = threading.current_thread()
        is_greenlet = not isinstance(thread, threading.Thread) or isinstance(thread, threading._DummyThread)
        if thread.daemon and not is_greenlet:
            sys.exit()


def start_threads(*threads: threading.Thread) -> None:
    """
    Starts threads without blocking the caller. `Thread.start` waits for the new thread, which deadlocks if
    garbage collection there first runs a finalizer that waits for the caller.
    """

    def start() -> None:
        for thread in threads:
            while thread.ident is None:
                try:
                    thread.start()
                except RuntimeError:  # The process has too many threads.
                    time.sleep(0.1)

    _thread.start_new_thread(start, ())
