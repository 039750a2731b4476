"""
The protocol core: a session, whose I/O thread owns the socket, sends heartbeats, renews locks, reports losses
and resumes after a disconnect. Callers queue a request, wake the thread and wait for the response.

References such as [P-18] are rules in docs/internals/protocol.md.
"""
from __future__ import annotations

import builtins
import collections
import contextlib
import copy
import errno
import functools
import json
import math
import os
import queue
import selectors
import socket
import ssl
import threading
import time
import warnings
from typing import Any, Callable, Deque, Dict, List, Optional, Protocol, Set, Tuple, Type, Union
from urllib.parse import SplitResult

from . import _clock as clock
from ._connection import connections, dial
from ._errors import (
    AccessDeniedError, ConnectionError, LockError, Message, NoResponseError, NoSessionError, from_response,
    invalid, sentence, session_ended,
)
from ._options import add_prefix, remove_prefix, to_fields
from ._process import current_process
from ._stores import KnownStores
from ._waiting import Latch, Steps, io_threads, may_wait, start_threads

FALLBACK_GRACE_MS = 30_000  # for a server without --default-grace [P-197]
PINGS_PER_GRACE = 10  # What is left of the grace period after a ping is the outage that the session survives.
MISSED_BEATS_MAX = 3  # silent intervals after which the server ends a session without a grace period [P-17]

QUEUE_POSITION_LOST = (
    "The request lost its place in the queue during an outage. It was not repeated, because it could supersede "
    "a newer one."
)

# Callback for a successful response. Also receives the time at which the request was sent.
Done = Callable[[Message, float], None]

_BLOCKED = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_NETWORK_ERRORS = (builtins.ConnectionError, TimeoutError, socket.timeout)
# Connection errors for which retrying cannot help.
_PERMANENT_ERRORS = {
    "UNSUPPORTED", "UNAUTHENTICATED", "DENIED", "BAD_REQUEST",
    ssl.SSLCertVerificationError, FileNotFoundError,
}


class Request:
    """A request and its eventual response."""

    def __init__(self, op: str, fields: Message, done: Optional[Done] = None) -> None:
        self.id = 0
        self.op = op
        self.fields = fields
        self.sent = math.inf
        self.was_written = False  # True once a server may have received the request
        self.response: Message = {}
        self.error: Optional[Exception] = None
        # Called on success, before the I/O thread processes any later message.
        self.done = done
        self._body = json.dumps({"op": op, **fields}, allow_nan=False, ensure_ascii=False)
        self.settled = Latch()

    def frame(self) -> bytes:
        # A lone surrogate becomes a JSON escape, for the server to reject.
        return f'{{"id": {self.id}, {self._body[1:]}\n'.encode(errors="backslashreplace")

    def resend_frame(self) -> bytes:
        """Returns the frame to resend, with its times adjusted for the elapsed time."""
        fields, late = {"id": self.id, **json.loads(self._body)}, int((clock.now() - self.sent) * 1000)
        if fields.get("wait"):  # Keep it above 0, so the request fails with TIMEOUT rather than BUSY.
            fields["wait"] = max(1, fields["wait"] - late)
        if "now" in fields:
            fields.update(now=fields["now"] + late, waited=fields.get("waited", 0) + late)
        return f"{json.dumps(fields, ensure_ascii=False)}\n".encode(errors="backslashreplace")

    def settle(self, response: Message, error: Optional[Exception] = None) -> None:
        self.response, self.error = response, error
        try:
            if error is None and self.done is not None:
                self.done(response, self.sent)
        finally:
            self.settled.open()

    def result(self, timeout: float = -1) -> Steps[Message]:
        if not (yield from self.settled.wait(timeout)):
            raise NoResponseError(f"The {self.op} request timed out: no response from the server.", "UNREACHABLE")
        if self.error is not None:
            # Copy the error, because requests can share it and each raise modifies its traceback.
            raise copy.copy(self.error)
        return self.response


class SessionOwner(Protocol):
    """The settings and connection state that a client shares with its sessions."""

    _servers: List[SplitResult]
    _stores: KnownStores
    _prefix: str
    _scope: object
    _name: Optional[str]
    _host: Optional[str]
    _grace: Optional[float]
    _access_key: Union[str, Callable[[], Optional[str]], None]
    _tls: Callable[[], ssl.SSLContext]
    _connect_timeout: float
    _connect_until: float
    _retryable: Tuple[Type[Exception], ...]
    _is_closed: bool
    _sessions: Set[Session]


class TrackedLock(Protocol):
    """What the I/O thread needs to renew a lock, reconcile it after a resume, and report its loss."""

    name: str
    mode: str
    tokens: Dict[str, int]
    _id: int
    _until: float
    _renew_at: float
    _renewal: Optional[Request]
    _loss_text: Optional[str]
    _sections: List[Any]

    def _deadline(self) -> float: ...
    def _check_expiry(self) -> None: ...
    def _send_renewal(self) -> Request: ...
    def _released(self) -> None: ...
    def _call(self, callback: str) -> None: ...
    def _lose(self, why: str, is_expiry: bool = True, reason: Optional[str] = None) -> None: ...


class EventSink(Protocol):
    """Receives the events of a watch until its connection closes."""

    def add(self, push: Message) -> None: ...
    def interrupt(self) -> None: ...


class Session:
    """
    A session and its I/O thread.

    - CONNECTING (`opened` is not open): requests wait for a server to accept the session.
    - OPEN: requests are sent immediately.
    - DETACHED (`_socket` is None): the thread tries to resume within the grace period.
    - ENDED (`end` is set): all locks are lost and all requests are rejected.

    Only the I/O thread changes the state, and it blocks only on the connection and the wake-up socket.
    Callers submit work through `run` and share no mutex with the thread. A shared mutex would deadlock if a
    signal handler interrupted its holder and then waited for a response.
    """

    def __init__(self, client: SessionOwner) -> None:
        self.process = current_process()
        self.opened = Latch()  # also opens if connecting fails
        self.tried = Latch()  # opens with `opened`, or once every server has failed
        self.hello: Message = {}  # the first hello response
        self.failures: Dict[SplitResult, Exception] = {}  # connection errors by server
        self.end: Optional[LockError] = None
        self.is_draining = self.is_closing = False
        self.alive_until = -math.inf  # when the session expires locally [P-17, P-95]
        self.valid_until = -math.inf  # without a grace period, how long the server guarantees the locks [P-18]
        self.due = math.inf  # the next timer deadline
        self.callbacks: List[threading.Thread] = []  # callback threads that have not been started
        self.watches: Dict[int, EventSink] = {}  # by request id
        # The locks whose block or callback is running, even if they are lost. Each latch opens when it has stopped.
        self.in_use: Dict[TrackedLock, Latch] = {}
        self._client = client
        self._address = client._servers[0]
        self._locks: Dict[int, TrackedLock] = {}
        self._requests: Dict[int, Request] = {}
        self._last_id = 0
        self._lost: Deque[Tuple[float, int]] = collections.deque()  # (release time, id) of expired locks
        self._calls: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._socket: Optional[socket.socket] = None
        self._is_sleeping = False  # while False, the thread finds new calls without a wake-up
        self._wake_by = math.inf  # when the thread should wake up at the latest
        self._pause = (-math.inf, 0.0)  # when the thread was last found to be overdue, and by how many seconds
        self.resumes = 0  # how often the session was resumed, after which requests are sent again
        self._silent_at = math.inf  # when to give up on the connection, unless the server sends something
        self._early_release: Optional[bool] = None  # sent with each resume, if the first server accepted it [P-200]
        self._ping_delay = 0.0  # how much longer a background ping can take, or 0 if there are none [P-201]
        self._bye = Request("bye", {})
        self._stop_by = math.inf  # once the session is closing, how long to wait for `in_use`
        self._input = b""
        self._output = bytearray()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        connections.update((self._wake_reader, self._wake_writer))
        self._thread = threading.Thread(target=self._run, name="distrilock", daemon=True)
        try:
            client._sessions.add(self)
            start_threads(self._thread)
        except BaseException as error:
            self.end = NoSessionError(sentence(f"Cannot connect: {error}"), "UNREACHABLE")
            self._close_sockets()
            if isinstance(error, RuntimeError):  # The process has too many threads.
                raise self.end from error
            raise

    def run(self, call: Callable[[], object]) -> None:
        """Schedules a call on the I/O thread. If the session has ended, the call may run twice."""
        self._calls.put(call)
        if self._is_sleeping:
            self._wake()
        if self.end is not None:  # The thread may already have exited.
            call()

    def send(self, request: Request) -> None:
        self.run(functools.partial(self.put, request))

    def put(self, request: Request) -> None:
        """Assigns an id to a request and adds it to the output buffer. Runs in the I/O thread."""
        if self.end is not None:
            if not request.id:  # A request with an id was already settled.
                request.settle({}, self.end)
            return
        # Ids must increase in send order [P-25].
        request.id = self._last_id = self._last_id + 1
        request.sent = clock.now()
        frame = request.frame()
        if len(frame) > self.hello["limits"]["frameBytesMax"]:
            why = f"the request ({len(frame)} bytes) exceeds the server's frame size limit."
            return request.settle({}, invalid(f"Cannot {request.op}: {why}"))
        self._requests[request.id] = request
        if self._socket is not None:
            self._output += frame
            request.was_written = True

    def request(
        self,
        op: str,
        fields: Message,
        wait: Optional[float] = None,
        done: Optional[Done] = None,
        offline_timeout: float = -1,
    ) -> Steps[Message]:
        """
        Sends a request and waits for the response. Checks the connection every `offline_timeout` seconds and
        fails if it is down. Any exception, interrupt or task cancellation cancels the request [P-31].
        """
        request = Request(op, {**add_prefix(self._client._prefix, op, fields), **to_fields(wait=wait)}, done)
        try:
            self.send(request)
            if wait is not None:
                # Wait in two steps, so that after a stall the I/O thread has time to read a buffered
                # response.
                yield from request.settled.wait(wait + clock.RESPONSE_SECONDS / 2)
            timeout = offline_timeout if wait is None else clock.RESPONSE_SECONDS / 2
            while not (yield from request.settled.wait(timeout)):
                if self._socket is None and not wait:
                    if any(isinstance(one, AccessDeniedError) for one in list(self.failures.values())):
                        raise AccessDeniedError(sentence(f"Cannot {op}: {self.refusal()}"), "UNAUTHENTICATED")
                    raise NoSessionError(f"The {op} request failed: no server is reachable.", "UNREACHABLE")
                if wait is not None:
                    break
            return (yield from request.result(0))
        except BaseException:
            self.run(functools.partial(self._cancel, request))
            raise

    def _cancel(self, request: Request) -> None:
        if request.op not in ("acquire", "lease", "convert", "watch") or not request.was_written:
            self._requests.pop(request.id, None)  # Do not resend it after a resume.
        elif request.op == "lease":
            self._cancel_lease(request)
        elif request.id and request.error is None:
            if request.op != "convert":  # A convert keeps its callback, since a cancel cannot undo it.
                request.done = None
            self.watches.pop(request.id, None)
            self.put(Request("cancel", {"request": request.id}))
            if request.id in self._locks:
                self._locks[request.id]._released()

    def _cancel_lease(self, request: Request) -> None:
        """Cancels a lease request. A cancel cannot undo its grant, so that needs a release."""

        def release(grant: Message, _sent: float) -> None:
            if request.fields.get("keyGenerated"):  # Others may rely on the lease of a key that the caller chose.
                self.release_lease({"key": request.fields["key"], "name": grant["name"], "token": grant["token"]})

        if not request.settled.is_open:
            request.done = release
            self.put(Request("cancel", {"request": request.id}))
        elif request.error is None:
            release(request.response, request.sent)

    def release_lease(self, reference: Message) -> None:
        """
        Releases a lease that its caller will never receive, without waiting for the response. It sends no
        version, because nobody else has the key and a cancelled renewal may have raised the version.
        """
        request = Request("releaseLease", add_prefix(self._client._prefix, "releaseLease", reference))
        self.send(request)

    def describe_pause(self) -> Optional[str]:
        """Blames an expiry on this process if it was paused since the last successful ping. Thread-safe."""
        seconds = max(clock.now() - self._wake_by, self._pause[1])
        if seconds < clock.PAUSE_SECONDS:
            return None
        return f"this process was paused for at least {round(seconds * 1000)} ms"

    def _detect_pause(self) -> None:
        now = clock.now()
        if now - self._wake_by >= clock.PAUSE_SECONDS:
            self._pause = (now, now - self._wake_by)
        self._wake_by = now

    def ping(self, is_background: bool = False) -> Request:
        """Sends a ping. If no caller waits for the response, the server may delay it to save a commit [P-201]."""
        delay = self._ping_delay if is_background else 0
        request = Request("ping", {"background": True} if delay else {}, self._extend_deadlines)
        self._ping_at = clock.now() + self._beat
        self._silent_at = min(self._silent_at, clock.now() + self._silence_max + delay)
        self.send(request)
        return request

    def track(self, lock_id: int, lock: Optional[TrackedLock]) -> None:
        """Starts tracking a lock for renewal and expiry, or stops if `lock` is None."""
        self._locks.pop(lock_id, None)
        if lock is not None:
            self._locks[lock_id] = lock
            self.due = min(self.due, lock._until, lock._renew_at)

    def cleanup_timeout(self) -> float:
        """
        Returns the time left for cleanup. Pending releases share one deadline, so their waits do not add up.
        """
        sent = [one.sent for one in list(self._requests.values()) if one.op in ("release", "bye")]
        return max(min(sent, default=clock.now()) + clock.RESPONSE_SECONDS - clock.now(), 0)

    def is_unreachable(self) -> bool:
        """Whether every server has failed since the session last had a connection. Thread-safe."""
        return all(server in self.failures for server in self._client._servers)

    def stop_work(self, lock: TrackedLock) -> None:
        """Records that the holder has finished with a lock. If the session is closing, that releases the lock."""
        stopped = self.in_use.pop(lock, None)
        if stopped is not None and self.is_closing:
            self.run(functools.partial(self._wind_down, lock._id))
            stopped.open()

    def start_closing(self) -> None:
        """Reports all locks as lost, and ends the session on the server once none is in use. Idempotent."""
        self.is_closing = True
        self._stop_by = min(self._stop_by, clock.now() + clock.STOP_WORK_SECONDS)
        self.run(self._wind_down)

    def _wind_down(self, *stopped_ids: int) -> None:
        """Frees all that is not in use."""
        waits = [one.id for one in list(self._requests.values()) if one.op in ("acquire", "lease", "convert")]
        ids = {*stopped_ids, *self._locks, *waits}
        if self._socket is None:
            self.finish(session_ended("the client was closed"))
        # Notify holders first, because a cancel or the `bye` lets other clients acquire their locks.
        self._lose_all("the client was closed")
        if in_use := list(self.in_use):
            self._interrupt_watches()
            for request_id in ids - {lock._id for lock in in_use}:
                self.put(Request("cancel", {"request": request_id}))
        elif not self._bye.id:
            self.put(self._bye)

    def close(self, is_callers: Callable[[TrackedLock], bool]) -> Steps[None]:
        """
        Waits for the work under the locks and for the response to `bye`, then ends the session. If the caller
        cannot wait, is interrupted, or uses a lock itself, the session ends in the background after that work.
        """
        if not may_wait():
            return
        for lock, stopped in list(self.in_use.items()):
            if not is_callers(lock) and not (yield from stopped.wait(max(self._stop_by - clock.now(), 0))):
                return self._abandon_work()
        if not self.in_use:
            yield from self._bye.settled.wait(self.cleanup_timeout())
            self.run(functools.partial(self.finish, session_ended("the client was closed")))

    def _abandon_work(self) -> None:
        """Disconnects without a `bye`, so that the locks expire as if this process had crashed."""
        self.run(functools.partial(self.finish, session_ended("the client was closed")))
        in_use = dict(self.in_use)
        for stopped in in_use.values():  # Closing again neither waits nor warns.
            stopped.open()
        for lock in in_use:
            text = f'The client was closed while lock "{lock.name}" was in use, so the lock is left to expire.'
            warnings.warn(f"{text} Make the work stop when lock.lost is set.", RuntimeWarning, stacklevel=1)

    def join(self) -> None:
        """Waits for the I/O thread to exit after `close`."""
        if may_wait() and not self.in_use and self._thread.is_alive():  # It may not have started yet.
            self._thread.join(clock.RESPONSE_SECONDS)

    def finish(self, error: LockError, is_expiry: bool = True) -> None:
        """
        Ends the session locally: marks all locks as lost, rejects all requests and stops the I/O thread.
        """
        if self.end is None:
            self.end = error
            self._lose_all(error._detail, is_expiry)
            for request in list(self._requests.values()):  # Callers may cancel some meanwhile.
                request.settle({}, error)
            self._requests.clear()
            self._interrupt_watches()

    def _interrupt_watches(self) -> None:
        while self.watches:
            self.watches.popitem()[1].interrupt()

    def _lose_all(self, why: str, is_expiry: bool = True) -> None:
        for lock in list(self._locks.values()):
            lock._lose(f"its session ended: {why}", is_expiry)

    def disown(self) -> None:
        """Abandons the parent's session in a forked child, without affecting the parent."""
        self.is_closing = True
        self.in_use.clear()
        self.end = session_ended("it belongs to the parent process")
        for lock in list(self._locks.values()):
            lock._lose("it belongs to the parent process", is_expiry=False)
        self._interrupt_watches()
        for request in list(self._requests.values()):  # One may be awaited here if a signal handler forked.
            request.settle({}, self.end)

    def _run(self) -> None:
        io_threads.add(threading.get_ident())
        try:
            profile = to_fields(name=self._client._name, host=self._client._host, pid=os.getpid())
            grace = self._client._grace
            fields = to_fields(client=profile, grace=grace, default_grace=grace is None or None)
            self._connect(fields if grace == 0 else {**fields, "earlyRelease": True})
            while self.end is None:
                try:
                    self._poll()
                except (OSError, LockError, ValueError) as error:
                    self._reconnect(error)
        except BaseException as error:
            self.finish(session_ended(repr(error), "INTERNAL"))
            raise
        finally:
            self.opened.open()
            self.tried.open()
            self._run_calls()
            self._start_callbacks()
            if self._socket is not None and clock.now() >= self.alive_until:
                self._end_expired_session(self._socket)
            self._flush()
            self._close_sockets()
            while not self._start_callbacks() and not self.is_closing:
                time.sleep(0.1)
            io_threads.discard(threading.get_ident())

    def _end_expired_session(self, connection: socket.socket) -> None:
        """
        Sends `bye` for a session that expired locally after a stall, because the server may have heard from it
        since. Gives holders time to stop first, and leaves the session to expire if one has not.
        """
        until = clock.now() + clock.STOP_SECONDS
        while clock.now() < until and not self.is_closing:
            time.sleep(0.05)
        if self.in_use:
            return
        self._output += b'{"id": 1, "op": "bye"}\n'
        self._flush()
        with contextlib.suppress(OSError):
            connection.settimeout(clock.STOP_SECONDS)
            while connection.recv(65_536):  # until the server closes the connection
                pass

    def _start_callbacks(self) -> bool:
        """
        Starts pending callback threads. Returns False at the thread limit, and the caller retries later.
        """
        with contextlib.suppress(RuntimeError):
            if self.callbacks:
                start_threads(*self.callbacks)
                self.callbacks.clear()
        return not self.callbacks

    def _run_calls(self) -> None:
        while not self._calls.empty():
            self._calls.get_nowait()()

    def _flush(self) -> None:
        with contextlib.suppress(OSError):  # The write would block, or the next read reports the error.
            while self._output and self._socket is not None:
                del self._output[: self._socket.send(self._output)]

    def _poll(self) -> None:
        """Runs one event loop iteration: write, poll, read, run timers. Raises if the connection fails."""
        connection = self._socket
        assert connection is not None
        self._flush()
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._output else 0)
        self._sleep(self.due - clock.now(), connection, events)
        self._flush()  # Send the new requests first, so that the server works while this thread reads.
        broken: Optional[OSError] = None
        try:
            while True:
                data = connection.recv(65_536)
                if not data:
                    raise ConnectionResetError("the server closed the connection")
                self._input += data
        except _BLOCKED:
            pass
        except OSError as error:
            broken = error
        *lines, self._input = self._input.split(b"\n")
        for line in lines:
            message = json.loads(line.decode())
            # A server that is cut off from its store still sends these errors, but confirms no session [P-17].
            if message.get("ok", True) or message["error"]["code"] != "STORE_UNAVAILABLE":
                self._silent_at = math.inf
            self._on_message(message)
        if broken is not None:
            raise broken
        # Run timers last, so that data received during a stall prevents a heartbeat timeout.
        self._run_timers()

    def _on_message(self, message: Message) -> None:
        """Handles a response or push."""
        if self._client._prefix:
            remove_prefix(self._client._prefix, message)
        push, lock = message.get("push"), self._locks.get(message.get("lock", 0))
        if push is None:
            error = None if message["ok"] else from_response(message["error"])
            if message["id"] is None and error is not None:
                raise error  # An error without a request id is fatal.
            request = self._requests.pop(message["id"], None)
            if request is not None:
                # Closing cancels all waits, and releases a lock that was granted meanwhile.
                if self.is_closing and (request.op == "acquire" or (error and error.code == "CANCELLED")):
                    error = session_ended("the client was closed")
                request.settle(message, error)
                if request.op == "renew":  # The next renewal may already be due.
                    self.due = 0
        elif push == "ping":
            self.ping(is_background=True)
        elif push == "draining":
            self.is_draining = True
        elif push == "closing":
            self.finish(session_ended(message["reason"]), is_expiry=False)  # for example, after a kick
        elif push == "lost" and lock is not None:
            lock._lose(*_loss(message))
        elif push in ("expiring", "yield") and lock is not None:
            lock._call(f"on_{push}")
        elif push in ("event", "resync") and message["watch"] in self.watches:
            self.watches[message["watch"]].add(message)

    def _run_timers(self) -> None:
        """Expires and renews locks, sends heartbeats, and computes the next deadline."""
        now = clock.now()
        if now < self.due:
            return
        if now >= self.alive_until:
            why = self.describe_pause() or self.refusal() or "no response from the server"
            return self.finish(session_ended(why))
        times = [self.alive_until]
        for lock in list(self._locks.values()):
            lock._check_expiry()
            if lock._loss_text is not None:
                # The server may still consider the lock held, so schedule a release.
                self._lost.append((now + clock.STOP_SECONDS, lock._id))
                lock._lose(lock._loss_text)
                continue
            # Allow one renewal in flight per lock, to avoid adding load to a slow store.
            if self._socket is not None and (lock._renewal is None or lock._renewal.settled.is_open):
                if lock._renew_at <= now:
                    lock._send_renewal()
                times.append(lock._renew_at)
            times.append(lock._deadline())
        while self._lost and self._lost[0][0] <= now:
            self.put(Request("release", {"lock": self._lost.popleft()[1], "expired": True}))
        times += [at for at, _ in self._lost]
        if self._socket is not None:
            if now >= self._silent_at:
                raise ConnectionResetError("no response from the server")
            if now >= self._ping_at:
                self.ping(is_background=True)
            times += [self._silent_at, self._ping_at]
        self.due = min(time for time in times if time > now)

    def _extend_deadlines(self, response: Message, sent: float) -> None:
        """Extends the session and its validity after a successful ping or hello that was sent at `sent`."""
        self.alive_until = max(self.alive_until, clock.deadline_of(sent, self._life))
        if sent > self._pause[0]:
            self._pause = (-math.inf, 0.0)
        valid_for = response.get("validFor", self._valid_for_default) / 1000
        self.valid_until = max(self.valid_until, clock.deadline_of(sent, valid_for))
        if response.get("validFor"):  # Shrinks while the server's store is unavailable.
            self._ping_at = min(self._ping_at, sent + max(response["validFor"] / 3000, 0.1))
        self.due = 0

    def _connect(self, fields: Message, cause: Optional[Exception] = None) -> None:
        """
        Tries the servers until one accepts the hello. Opens a new session, or resumes this session if `cause`
        (the disconnect error) is given. Ends the session on failure.
        """
        client = self._client
        addresses = [self._address, *(one for one in client._servers if one != self._address)]
        if self.hello and clock.now() >= self._silent_at:
            addresses.append(addresses.pop(0))  # Try the server that timed out last.
        attempts: List[_Attempt] = []
        count, next_at, slow_timeout = 0, 0.0, 0.0
        try:
            while True:
                self._run_timers()
                until = client._connect_until if cause is None else self.alive_until
                is_pending = any(one.op != "ping" for one in self._requests.values())
                # A request that failed as "unavailable" may have been granted. Only a resume reveals that [P-109].
                # A session whose releases a failover can forget [P-200] is never told to drain.
                is_idle = self.is_draining and not (self._locks or self._lost or is_pending)
                if client._is_closed or clock.now() >= until or (cause is not None and is_idle):
                    self.finish(session_ended(str(cause or "no server was reached")))
                if self.end is not None:
                    return
                attempt = next((one for one in attempts if one.is_over), None)
                if attempt is not None:
                    attempts.remove(attempt)
                    try:
                        return self._handshake(attempt, fields)
                    except Exception as error:  # The access key callback can raise anything.
                        # Each hello cancels the previous one, so double the timeout to let a slow server
                        # finish.
                        if self.hello and isinstance(error, TimeoutError) and error is not attempt.error:
                            slow_timeout = 2 * attempt.timeout
                        attempt.abandon()
                        if self._is_final(attempt.address, error):
                            # Not an expiry: a kick, for example.
                            self.finish(session_ended(str(error)), is_expiry=False)
                        if self.is_unreachable():
                            self.tried.open()
                        rounds, position = divmod(count, len(addresses))
                        next_at = clock.now() + (0 if position else clock.backoff(rounds - 1))
                elif clock.now() < next_at:
                    self._idle_until(min(next_at, until), attempts)
                else:
                    # Divide the remaining time between the servers. A slow attempt continues in parallel.
                    share = (until - clock.now()) / (len(addresses) + 1)
                    if not self.hello and count == len(addresses) - 1:
                        # Give the last server longer, because it delays the rejection of an invalid access
                        # key.
                        share = max(share, min(clock.HEAD_START_SECONDS, until - clock.now()))
                    if self.hello and len(addresses) == 1:  # A balancer sends the next attempt to another daemon.
                        share = min(share, clock.HEAD_START_SECONDS)
                    timeout = max(min(share, client._connect_timeout), min(slow_timeout, (until - clock.now()) * 2 / 3))
                    attempt = _Attempt(self, addresses[count % len(addresses)], timeout)
                    count += 1
                    next_at = clock.now() + clock.backoff(count // len(addresses))
                    with contextlib.suppress(RuntimeError):  # The process has too many threads.
                        start_threads(attempt)
                        attempts.append(attempt)
                        if count % len(addresses):  # More servers follow. Double the head start in each round.
                            head_start = clock.HEAD_START_SECONDS * 2 ** (count // len(addresses))
                            attempt.head_start = min(attempt.timeout, head_start)
                        next_at = max(next_at, clock.now() + attempt.head_start)
        finally:
            for attempt in attempts:
                attempt.abandon()

    def refusal(self) -> Optional[str]:
        """
        Describes why resuming failed, or returns None if the servers were just unreachable. Thread-safe.
        """
        failures = list(self.failures.items())
        informative = [one for one in failures if isinstance(one[1], LockError)] or [
            one for one in failures if not isinstance(one[1], _NETWORK_ERRORS)
        ]
        return next((f"{server.geturl()}: {error}" for server, error in reversed(informative)), None)

    def _is_final(self, address: SplitResult, error: Exception) -> bool:
        """Records a connection error and returns whether to stop retrying."""
        # Keep a server's rejection, which is more informative than a later timeout.
        if isinstance(error, LockError) or not isinstance(self.failures.get(address), LockError):
            self.failures[address] = error
        if self.hello:
            return getattr(error, "code", "") == "SESSION_GONE"  # final from any daemon [P-15]
        # A client that has connected before keeps retrying, because its key may be mid-rotation or a proxy
        # may be responding. Only UNSUPPORTED from the server itself is then final; errors from `dial` have a
        # cause.
        is_new = self._client._retryable != (Exception,)
        failures = [one for one in self.failures.values() if is_new or one.__cause__ is None]
        permanent = _PERMANENT_ERRORS if is_new else {"UNSUPPORTED"}
        codes = [getattr(one, "code", type(one)) for one in failures]
        is_everywhere = len(codes) == len(set(self._client._servers))
        return not isinstance(error, self._client._retryable) or (is_everywhere and permanent.issuperset(codes))

    def _handshake(self, attempt: _Attempt, fields: Message) -> None:
        """Performs the hello handshake on a new connection."""
        # The handshake blocks other attempts. A resume still gets the full timeout, because the next
        # hello would cancel this one.
        connection = attempt.connection
        until = clock.now() + (attempt.timeout if self.hello else attempt.head_start)
        if connection is None:
            raise attempt.error or OSError("no connection")
        self._last_id += 1
        hello = Request("hello", {"version": 1, **to_fields(access_key=attempt.key), **fields})
        hello.id, sent, data = self._last_id, clock.now(), b""
        connection.sendall(hello.frame())
        while b"\n" not in data:
            try:
                more = connection.recv(65_536)
                if not more:
                    raise ConnectionResetError("the server closed the connection")
                data += more
            except _BLOCKED:
                if self.end is not None or clock.now() >= until:
                    raise self.end or TimeoutError("response timed out") from None
                self._sleep(min(self.due, until) - clock.now(), connection, selectors.EVENT_READ)
                self._run_timers()
        line, _, self._input = data.partition(b"\n")
        try:
            response = json.loads(line)
            refusal = None if response["ok"] else from_response(response["error"])
        except (ValueError, KeyError, TypeError):
            raise ValueError("the server does not speak this protocol") from None
        if refusal and refusal.code == "BAD_REQUEST" and not self.hello and "earlyRelease" in fields:
            # An older server rejects `earlyRelease` and `defaultGrace` [P-197].
            grace_ms = fields.get("grace", FALLBACK_GRACE_MS)
            return self._handshake(attempt, {"client": fields["client"], "grace": grace_ms})
        if refusal:
            raise refusal
        # Prefer a server whose store is available [P-106]. From the second round on, accept any server.
        needs_store = not self.hello and len(self._client._servers) > 1 and attempt.address not in self.failures
        mismatch = self._client._stores.meet(attempt.address.geturl(), response.get("storeId"))
        # A resume cannot change stores, so the session continues whatever other addresses have.
        if (mismatch and not self.hello) or (needs_store and response.get("storeUnavailable")):
            connection.sendall(b'{"id": 1, "op": "bye"}\n')
            raise mismatch or ConnectionError("the server's store is unavailable", "STORE_UNAVAILABLE")
        self._socket, self._address = connection, attempt.address
        self._opened, self._silent_at = clock.now(), math.inf
        self._early_release = fields.get("earlyRelease")
        self.failures.clear()
        self._on_hello(response, sent)
        if not self.hello:
            self.hello = response
            # Rotate the list, so that a new session starts with the next server.
            servers = self._client._servers
            index = servers.index(self._address) + 1
            self._client._servers = servers[index:] + servers[:index]
            self.opened.open()
            self.tried.open()

    def _idle_until(self, until: float, attempts: List[_Attempt]) -> None:
        """Runs queued calls and timers while disconnected, until `until` or until an attempt finishes."""
        while self.end is None and clock.now() < until and not any(one.is_over for one in attempts):
            self._sleep(min(self.due, until) - clock.now())
            self._run_timers()

    def _on_hello(self, response: Message, sent: float) -> None:
        """Applies a hello response: sets up heartbeats, resends pending requests and reconciles locks."""
        if grace := response.get("grace", 0) / 1000:
            self._life = grace
            self._beat = min(grace / PINGS_PER_GRACE, clock.PING_SECONDS_MAX)
            self._silence_max = min(2 * self._beat, clock.SILENCE_SECONDS_MAX)
            delay = (self.hello or response).get("pingDelay", 0) / 1000
            self._ping_delay = delay if delay <= self._beat / 2 else 0
            self._beat -= self._ping_delay  # The session then survives outages of the same length [P-201].
        else:
            heartbeat = response["heartbeat"] / 1000 or math.inf
            self._life = MISSED_BEATS_MAX * heartbeat
            self._beat = min(heartbeat, response.get("validFor", math.inf) / 3000)
            self._silence_max = (MISSED_BEATS_MAX - 1) * self._beat
        self._ping_at = sent + self._beat
        if self.valid_until == -math.inf:
            # If the first hello has `validFor`, a later response without it guarantees nothing.
            self._valid_for_default = 0.0 if "validFor" in response else math.inf
        self._extend_deadlines(response, sent)
        waiting = set(response.get("waiting", []))
        alive = {lock["lock"] for lock in response.get("locks", [])} | waiting
        self._reject_superseded(waiting)
        if self.hello:
            self.resumes += 1
        self._drop_unrepeatable(alive)
        # Resending with the same id is idempotent [P-25, P-30, P-42]. Skip requests that are still waiting: a
        # rejection may be in flight, and a resent convert would then start a second conversion.
        frames = [request.resend_frame() for request in self._requests.values() if request.id not in waiting]
        self._output = bytearray()
        lost = {loss["lock"]: _loss(loss) for loss in response.get("lost", [])}
        # A cancel would overtake the requests that precede a pending release, such as the outcome of a job.
        releasing = {request.fields["lock"] for request in self._requests.values() if request.op == "release"}
        for lock_id in alive - (self._locks.keys() - lost.keys()) - self._requests.keys() - releasing:
            # Cancel what was abandoned while disconnected, and locks whose release a failover has forgotten [P-200].
            # Either would block a retry for the same name.
            self.put(Request("cancel", {"request": lock_id}))
        self._output += b"".join(frames)
        for lock_id, known in self._locks.copy().items():
            if lock_id in lost or lock_id not in alive:
                known._lose(*lost.get(lock_id, ("it ended while the client was disconnected", True, None)))
        self._reconcile_modes(response.get("locks", []))

    def _reject_superseded(self, waiting: Set[int]) -> None:
        """Rejects the requests that, if resent, could overwrite the effect of a later request [P-42]."""
        changes = [
            request for request in self._requests.values()
            if "lock" in request.fields and request.fields.keys() & {"mode", "ttl", "value"}
        ]
        last_ids = {(request.op, request.fields["lock"]): request.id for request in changes}
        for request in changes:
            # A later convert also supersedes a set: another client may have written between two conversions.
            ops = ["set", "convert"] if request.op == "set" else [request.op]
            is_superseded = any(last_ids.get((op, request.fields["lock"]), 0) > request.id for op in ops)
            if is_superseded and request.id not in waiting:
                del self._requests[request.id]
                request.settle({}, LockError(f"The {request.op} was superseded by a later request.", "CANCELLED"))

    def _drop_unrepeatable(self, alive: Set[int]) -> None:
        """Drops the waits that must not be resent. `alive` has the ids that the server holds or has queued."""
        cancelled = {request.fields["request"] for request in self._requests.values() if request.op == "cancel"}
        for request in list(self._requests.values()):
            if request.op == "lease" and request.was_written and request.fields.get("supersede"):
                del self._requests[request.id]
                request.settle({}, ConnectionError(QUEUE_POSITION_LOST, "UNREACHABLE"))
            request.was_written = True
            # A cancelled acquire could be granted, and a minimum hold would outlast the cancel.
            if request.op == "acquire" and request.id in cancelled and request.id not in alive:
                del self._requests[request.id]

    def _reconcile_modes(self, held_locks: List[Message]) -> None:
        """Makes the client and the server agree on each lock's mode and token after a resume."""
        converting = {one.fields["lock"] for one in self._requests.values() if one.op == "convert"}
        for held in held_locks:
            lock = self._locks.get(held["lock"])
            if lock is None:
                continue
            if held["lock"] in converting or lock.mode == held["mode"]:
                # A conversion may have succeeded without its response arriving, and the resend may be
                # rejected.
                lock.mode, lock.tokens[lock.name] = held["mode"], held["token"]
            else:
                # The daemon acknowledged a conversion that never reached its store, so repeat it.
                self.put(Request("convert", {"lock": held["lock"], "mode": lock.mode}))

    def _reconnect(self, error: Exception) -> None:
        """Handles a disconnect: resumes within the grace period, or ends the session."""
        assert self._socket is not None
        self._socket.close()
        self._socket = None
        self._interrupt_watches()
        if "secret" not in self.hello:
            # Other clients may already hold the locks, including those with a release in flight.
            return self.finish(session_ended(str(error)), is_expiry=False)
        if clock.now() - self._opened < clock.RESUME_SECONDS_MAX:
            # Back off, so that a server that drops every connection is not flooded.
            self._idle_until(clock.now() + clock.backoff(0), [])
        self.due = 0
        resume = {"session": self.hello["session"], "secret": self.hello["secret"]}
        self._connect(to_fields(resume=resume, early_release=self._early_release), error)

    def _sleep(self, seconds: float, connection: Optional[socket.socket] = None, events: int = 0) -> None:
        """Waits for a wake-up, socket readiness or the timeout, then runs queued calls."""
        self._start_callbacks()
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            selector.register(self._wake_reader, selectors.EVENT_READ)
            if connection is not None:
                selector.register(connection, events)
            # Set the flag before checking the queue. `run` uses the opposite order, so no call is missed.
            self._is_sleeping = True
            timeout = min(max(seconds, 0), clock.SLICE_SECONDS) if self._calls.empty() else 0
            self._detect_pause()
            self._wake_by += timeout
            ready = selector.select(timeout)
            self._detect_pause()
            self._is_sleeping = False
        if any(key.fileobj is self._wake_reader for key, _ in ready):
            with contextlib.suppress(BlockingIOError):
                self._wake_reader.recv(4_096)
        self._run_calls()

    def _wake(self) -> None:
        try:
            self._wake_writer.send(b"!")
        except OSError as error:  # A wake-up is already pending, or the thread has exited.
            if error.errno in (None, errno.ETIMEDOUT):  # raised by a signal handler, not by the socket
                raise

    def _close_sockets(self) -> None:
        for one in (self._socket, self._wake_reader, self._wake_writer):
            if one is not None:
                one.close()


class _Attempt(threading.Thread):
    """
    Fetches the access key and connects in a separate thread. Key callbacks and DNS lookups have no timeout,
    and must not stop the I/O thread from reporting lost locks.
    """

    def __init__(self, session: Session, address: SplitResult, timeout: float) -> None:
        super().__init__(name="distrilock-hello", daemon=True)
        self.address = address
        self.timeout = max(timeout, 0.001)  # applies to connecting, and again to the hello
        self.head_start = self.timeout  # how long before the next server is tried
        self.is_over = self.is_abandoned = False
        self.error: Optional[Exception] = None
        self.key: Optional[str] = None
        self.connection: Optional[socket.socket] = None
        self._session = session

    def run(self) -> None:
        client = self._session._client
        try:
            try:
                key = client._access_key() if callable(client._access_key) else client._access_key
            except LockError as error:  # Its code would be mistaken for the server's response.
                raise OSError(str(error)) from error
            if not isinstance(key, (str, type(None))):
                raise TypeError(f"access_key must be a str, got {type(key).__name__}.")
            self.key = key and key.strip()
            self.connection = dial(self.address, self.timeout, client._tls)
            self.connection.setblocking(False)
        except Exception as error:
            self.error = error
        self.is_over = True
        if self.is_abandoned:
            self.abandon()
        self._session._wake()

    def abandon(self) -> None:
        """Closes the connection, or leaves that to the attempt's thread if it is still connecting."""
        self.is_abandoned = True
        if self.is_over and self.connection is not None:
            self.connection.close()


def _loss(push: Message) -> Tuple[str, bool, Optional[str]]:
    """Returns the description of a loss, whether it was an expiry, and the reason code."""
    reason = str(push["reason"])
    description = f"{reason}: {push['why']}" if "why" in push else reason
    return description, reason in ("expired", "max-hold"), reason
