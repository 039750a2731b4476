"""How callers hand work to the I/O thread, and how that thread sleeps."""
from __future__ import annotations

import collections
import errno
import math
import select
import socket
from typing import Callable, Deque, Optional

from ._connection import connections


class Mailbox:
    """
    A queue of calls with a wake-up socket. It has no mutex, because a signal handler can interrupt a caller anywhere.
    If the handler then waited for a response, or merely took long, a mutex would stop the heartbeats.
    """

    def __init__(self) -> None:
        self._calls: Deque[Callable[[], object]] = collections.deque()
        self._sleep: Optional[object] = None  # identifies the current sleep; None while the thread is awake
        self._interrupted: Optional[object] = None  # a sleep for which a wake-up has been sent
        self._has_wake_up = False  # whether `_reader` has unread data
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        connections.update((self._reader, self._writer))
        self._poll: Optional[select.poll] = None  # preferred, because `select` fails for descriptors above 1,023
        if hasattr(select, "poll"):
            self._start_polling(None, False)

    def post(self, call: Callable[[], object]) -> None:
        """Queues a call. Safe in any thread and in signal handlers."""
        self._calls.append(call)
        sleep = self._sleep
        if sleep is None or sleep is self._interrupted:
            return
        try:
            self._writer.send(b"!")
        except OSError as error:  # A wake-up is already pending, or the thread has exited.
            if error.errno in (None, errno.ETIMEDOUT):  # raised by a signal handler, not by the socket
                raise
        self._interrupted = sleep  # Only now, because an interrupt may prevent the wake-up.

    def run_calls(self) -> None:
        while self._calls:
            self._calls.popleft()()

    def sleep(self, seconds: float, connection: Optional[socket.socket], has_output: bool) -> bool:
        """Waits for a call, the connection or the timeout. Returns whether the connection may have input."""
        if self._has_wake_up:  # Reading it only now lets the requests go out first.
            try:
                self._reader.recv(4_096)
            except BlockingIOError:
                pass
        # Publish the sleep before checking the queue. `post` uses the opposite order, so no call is missed.
        self._sleep = object()
        if self._calls:
            seconds = 0
        if self._poll is None:
            sockets = [] if connection is None else [connection]
            readable = select.select([self._reader, *sockets], sockets if has_output else [], [], seconds)[0]
            ready = {one.fileno(): 0 for one in readable}
        else:
            if connection is not self._polled or has_output is not self._polls_output:
                self._start_polling(connection, has_output)
            ready = dict(self._poll.poll(math.ceil(seconds * 1000)))
        self._sleep = None
        self._has_wake_up = self._reader.fileno() in ready
        return len(ready) > self._has_wake_up

    def _start_polling(self, connection: Optional[socket.socket], has_output: bool) -> None:
        self._polled, self._polls_output = connection, has_output
        self._poll = select.poll()
        self._poll.register(self._reader, select.POLLIN)
        if connection is not None:
            self._poll.register(connection, select.POLLIN | (select.POLLOUT if has_output else 0))

    def close(self) -> None:
        self._reader.close()
        self._writer.close()
