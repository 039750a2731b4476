"""
A session's state machine. Its I/O thread owns the socket, sends heartbeats, renews locks, reports losses and resumes
after a disconnect. Callers queue a request, wake the thread and wait for the response.

References such as [P-18] are rules in docs/internals/protocol.md.
"""
from __future__ import annotations

import contextlib
import enum
import functools
import json
import math
import os
import socket
import threading
import time
from typing import Callable, Dict, List, Optional, Protocol, Set

from . import _clock as clock
from ._connector import ConnectionSettings, Connector
from ._errors import (
    AccessDeniedError, LockError, Message, NoSessionError, from_response, invalid, sentence, session_ended,
)
from ._heartbeat import Heartbeat
from ._held import HeldLocks, TrackedLock, describe_loss
from ._mailbox import Mailbox
from ._options import add_prefix, remove_prefix, to_fields
from ._process import current_process
from ._requests import Done, PendingRequests, Request
from ._resume import reconcile
from ._tracing import trace_fields
from ._waiting import Latch, Steps, batch_loop_calls, io_threads, join, may_wait, start_threads
from ._wire import BYE, READ_BYTES, Wire
from ._work import Work

_decode = json.JSONDecoder().decode
_WAIT_OPS = ("acquire", "lease", "convert")
_CLOSING_OPS = ("ping", "renew", "cancel", "bye")  # what a closing session needs to keep and free its locks


class State(enum.Enum):
    CONNECTING = enum.auto()  # Callers wait for a server to accept the session.
    OPEN = enum.auto()  # Requests are sent immediately.
    DETACHED = enum.auto()  # The thread tries to resume within the grace period, and requests are kept until then.
    ENDED = enum.auto()  # All locks are lost and all requests are rejected.


_TRANSITIONS = {
    State.CONNECTING: {State.OPEN, State.ENDED},
    State.OPEN: {State.DETACHED, State.ENDED},
    State.DETACHED: {State.OPEN, State.ENDED},
    State.ENDED: {State.ENDED},  # A forked child disowns every session.
}


class SessionOwner(ConnectionSettings, Protocol):
    """The client of a session."""

    _prefix: str
    _scope: object
    _name: Optional[str]
    _host: Optional[str]
    _grace: Optional[float]
    _sessions: Set[Session]


class EventSink(Protocol):
    """Receives the events of a watch until its connection closes."""

    def add(self, push: Message) -> None: ...
    def interrupt(self) -> None: ...


class Session:
    """
    A session and its I/O thread. Only that thread changes the state, and it blocks only in `Mailbox.sleep`. Callers
    submit work through `run`.

    The server may drain the session, and the client may start closing it, in any state. `is_draining` and
    `is_closing` record these two requests, and are never reset.
    """

    def __init__(self, client: SessionOwner) -> None:
        self.state = State.CONNECTING
        self.process = current_process()
        self.opened = Latch()  # also opens if connecting fails
        self.tried = Latch()  # opens with `opened`, or once every server has failed
        self.hello: Message = {}  # the first hello response
        self.end: Optional[LockError] = None  # why the session has ended
        self.is_draining = self.is_closing = False
        self.resumes = 0  # how often the session was resumed, after which requests are sent again
        self.callbacks: List[threading.Thread] = []  # callback threads that have not been started
        self.watches: Dict[int, EventSink] = {}  # by request id
        self.connector = Connector(client)
        self.heartbeat = Heartbeat()
        self.requests = PendingRequests()
        self.locks = HeldLocks(self.put)
        self.work = Work()
        self._client = client
        self._wire: Optional[Wire] = None  # An ended session keeps it, to send what is left.
        self._has_kept_locks = False  # whether work was running when the client was closed
        self._bye = Request("bye", {}, lambda *_: self.finish(session_ended("the client was closed")))
        self._mailbox = Mailbox()
        self._thread = threading.Thread(target=self._run, name="distrilock", daemon=True)
        try:
            client._sessions.add(self)
            start_threads(self._thread)
        except BaseException as error:
            end = NoSessionError(sentence(f"Cannot connect: {error}"), "UNREACHABLE")
            self._enter(State.ENDED, end)
            self._close_sockets()
            if isinstance(error, RuntimeError):  # The process has too many threads.
                raise end from error
            raise

    def _enter(self, state: State, end: Optional[LockError] = None) -> None:
        """Changes the state, and checks the invariants of the new state."""
        assert state in _TRANSITIONS[self.state], f"{self.state} cannot become {state}"
        if state is State.ENDED:
            assert end is not None
            self.end = end
        else:
            assert (self._wire is not None) == (state is State.OPEN)
        self.state = state

    def run(self, call: Callable[[], object]) -> None:
        """Schedules a call on the I/O thread. If the session has ended, the call may run twice."""
        self._mailbox.post(call)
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
        if self.is_closing and request.op in _WAIT_OPS:  # It would hold up others until the `bye`.
            return request.settle({}, session_ended("the client was closed"))
        self.requests.number(request)
        frame = request.frame()
        if len(frame) > self.hello["limits"]["frameBytesMax"]:
            why = f"the request ({len(frame)} bytes) exceeds the server's frame size limit."
            return request.settle({}, invalid(f"Cannot {request.op}: {why}"))
        self.requests.add(request)
        if self._wire is not None:
            self._wire.output += frame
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
        fields = add_prefix(self._client._prefix, op, fields)
        if "tracing" in self.hello and op in ("acquire", "lease"):
            fields = {**fields, **trace_fields()}
        request = Request(op, fields if wait is None else {**fields, **to_fields(wait=wait)}, done)
        try:
            self.send(request)
            if wait is not None:
                # Wait in two steps, so that after a stall the I/O thread has time to read a buffered
                # response.
                yield from request.settled.wait(wait + clock.RESPONSE_SECONDS / 2)
            timeout = offline_timeout if wait is None else clock.RESPONSE_SECONDS / 2
            while not (yield from request.settled.wait(timeout)):
                if self._wire is None and not wait:
                    raise self._offline_error(op)
                if wait is not None:
                    break
            return request.outcome()
        except BaseException:
            self.run(functools.partial(self._cancel, request))
            raise

    def _offline_error(self, op: str) -> LockError:
        if any(isinstance(one, AccessDeniedError) for one in list(self.connector.failures.values())):
            return AccessDeniedError(sentence(f"Cannot {op}: {self.connector.refusal()}"), "UNAUTHENTICATED")
        return NoSessionError(f"The {op} request failed: no server is reachable.", "UNREACHABLE")

    def _cancel(self, request: Request) -> None:
        if request.op not in ("acquire", "lease", "convert", "watch") or not request.was_written:
            self.requests.pop(request.id)  # Do not resend it after a resume.
        elif request.op == "lease":
            self._cancel_lease(request)
        elif request.id and request.error is None:
            if request.op != "convert":  # A convert keeps its callback, since a cancel cannot undo it.
                request.done = None
            self.watches.pop(request.id, None)
            self.put(Request("cancel", {"request": request.id}))
            if lock := self.locks.by_id.get(request.id):
                lock._released()

    def _cancel_lease(self, request: Request) -> None:
        """Cancels a lease request. A cancel cannot undo its grant, so that needs a release."""

        def release(grant: Message, _sent: float) -> None:
            # Others may rely on the lease of a key that the caller chose, unless they are refused as well.
            if request.fields.get("keyGenerated") or request.fields.get("onlyNew"):
                self.release_lease({"key": request.fields["key"], "name": grant["name"], "token": grant["token"]})

        if not request.settled.is_open:
            request.done = release
            self.put(Request("cancel", {"request": request.id}))
        elif request.error is None:
            release(request.response, request.sent)

    def release_lease(self, reference: Message) -> None:
        """
        Releases a lease that its caller will never receive, without waiting for the response. It sends no
        version, because nobody else uses the lease and a cancelled renewal may have raised the version.
        """
        request = Request("releaseLease", add_prefix(self._client._prefix, "releaseLease", reference))
        self.send(request)

    def ping(self, is_background: bool = False, timer_id: int = 0) -> Request:
        request = Request("ping", self.heartbeat.begin_ping(is_background), self.heartbeat.extend, timer_id)
        self.send(request)
        return request

    def stop_work(self, lock: TrackedLock) -> None:
        """Records that the holder has finished with a lock. If the session is closing, that releases the lock."""
        stopped = self.work.in_use.pop(lock, None)
        if stopped is not None and self.is_closing:
            self.run(functools.partial(self._free_stopped, lock._id))
            stopped.open()

    def start_closing(self) -> None:
        """Reports all locks as lost, and ends the session on the server once none is in use. Idempotent."""
        self.is_closing = True
        self.work.set_deadline()
        self.run(self._wind_down)

    def _free_stopped(self, lock_id: int) -> None:
        """Frees a lock whose work has stopped. Only the first and the last such lock need all of `_wind_down`."""
        if self._has_kept_locks and self.work.in_use:
            self.locks.forget(lock_id)
            self.put(Request("cancel", {"request": lock_id}))
        else:
            self._wind_down(lock_id)

    def _wind_down(self, *stopped_ids: int) -> None:
        """Frees all that is not in use. The session keeps the other locks, also through a disconnect."""
        closed = session_ended("the client was closed")
        in_use = {lock._id for lock in list(self.work.in_use)}
        self._has_kept_locks |= bool(in_use)
        if self._wire is None and not self._has_kept_locks:
            self.finish(closed)
        ids = {*stopped_ids, *self.locks.by_id, *(one.id for one in self.requests.with_op(*_WAIT_OPS))}
        # Notify holders first, because a cancel or the `bye` lets other clients acquire their locks.
        for lock in list(self.locks.by_id.values()):
            report = lock._keep if lock._id in in_use else lock._lose
            report("its session ended: the client was closed")
        if self._wire is None and self.end is None:  # No caller should wait for a resume.
            self.requests.reject_all_but(_CLOSING_OPS, closed)
        if in_use:
            self._interrupt_watches()
            for request_id in ids - in_use:
                self.put(Request("cancel", {"request": request_id}))
        elif not self._bye.id:
            self.put(self._bye)

    def close(self, is_callers: Callable[[TrackedLock], bool]) -> Steps[None]:
        """
        Waits for the work under the locks and for the response to `bye`, then ends the session. If the caller
        cannot wait, is interrupted, uses a lock itself or runs out of time, the session ends in the background
        after that work.
        """
        if not may_wait():
            return
        if not (yield from self.work.wait(is_callers)):
            self.work.abandon()
        elif not self.work.in_use:
            yield from self._bye.settled.wait(self.requests.cleanup_timeout())
            self.run(functools.partial(self.finish, session_ended("the client was closed")))

    def join(self) -> None:
        """Waits for the I/O thread to exit after `close`."""
        if may_wait() and not self.work.in_use:
            join(self._thread, clock.RESPONSE_SECONDS)

    def finish(self, error: LockError, is_expiry: bool = True) -> None:
        """
        Ends the session locally: marks all locks as lost, rejects all requests and stops the I/O thread.
        """
        if self.end is None:
            self._enter(State.ENDED, error)
            self.locks.lose_all(f"its session ended: {error._detail}", is_expiry)
            self.requests.reject_all(error)
            self._interrupt_watches()

    def _interrupt_watches(self) -> None:
        while self.watches:
            self.watches.popitem()[1].interrupt()

    def disown(self) -> None:
        """Abandons the parent's session in a forked child, without affecting the parent."""
        self.is_closing = True
        self.work.in_use.clear()
        end = session_ended("it belongs to the parent process")
        self._enter(State.ENDED, end)
        self.locks.lose_all("it belongs to the parent process", is_expiry=False)
        self._interrupt_watches()
        self.requests.reject_all(end)  # One may be awaited here if a signal handler forked.

    def _run(self) -> None:
        io_threads.add(threading.get_ident())
        try:
            profile = to_fields(name=self._client._name, host=self._client._host, pid=os.getpid())
            grace = self._client._grace
            fields = to_fields(client=profile, grace=grace, default_grace=grace is None or None)
            self.connector.connect(self, fields if grace == 0 else {**fields, "earlyRelease": True})
            while self.state is State.OPEN:
                assert self._wire is not None
                connected_at = clock.now()
                try:
                    self._serve(self._wire)
                except (OSError, LockError, ValueError) as error:
                    self._reconnect(error, connected_at)
        except BaseException as error:
            self.finish(session_ended(repr(error), "INTERNAL"))
            raise
        finally:
            self.opened.open()
            self.tried.open()
            self._mailbox.run_calls()
            self._start_callbacks()
            if self._wire is not None:
                if clock.now() >= self.heartbeat.alive_until:
                    self._end_expired_session(self._wire)
                self._wire.flush()
            self._close_sockets()
            while not self._start_callbacks() and not self.is_closing:
                time.sleep(0.1)
            io_threads.discard(threading.get_ident())

    def _end_expired_session(self, wire: Wire) -> None:
        """
        Sends `bye` for a session that expired locally after a stall, because the server may have heard from it
        since. Gives holders time to stop first, and leaves the session to expire if one has not.
        """
        until = clock.now() + clock.STOP_SECONDS
        while clock.now() < until and not self.is_closing:
            time.sleep(0.05)
        if self.work.in_use:
            return
        wire.output += BYE
        wire.flush()
        with contextlib.suppress(OSError):
            wire.socket.settimeout(clock.STOP_SECONDS)
            while wire.socket.recv(READ_BYTES):  # until the server closes the connection
                pass

    def _start_callbacks(self) -> bool:
        """
        Starts pending callback threads. Returns False at the thread limit, and the caller retries later.
        """
        if self.callbacks:
            with contextlib.suppress(RuntimeError):
                start_threads(*self.callbacks)
                self.callbacks.clear()
        return not self.callbacks

    def _serve(self, wire: Wire) -> None:
        """Writes, reads and runs timers until the session ends. Raises if the connection fails."""
        due = -math.inf  # Messages may have arrived together with the hello.
        while self.end is None:
            has_input = self._sleep(due, wire.socket, bool(wire.output))
            if wire.output:  # Send the new requests first, so that the server works while this thread reads.
                wire.flush()
            # Always read before running timers, so that data received during a stall prevents a heartbeat timeout.
            is_due = clock.now() >= due
            if has_input or is_due:
                self._receive(wire, is_due)
            if is_due:
                self.run_timers()
            due = self._due()

    def _receive(self, wire: Wire, is_thorough: bool) -> None:
        lines = wire.read_lines(is_thorough)
        if len(lines) == 1:
            self._on_line(lines[0])
        else:
            with batch_loop_calls():
                for line in lines:
                    self._on_line(line)
        if wire.error is not None:
            raise wire.error

    def _on_line(self, line: bytearray) -> None:
        message = _decode(line.decode())
        # A server that is cut off from its store still sends these errors, but confirms no session [P-17].
        if message.get("ok", True) or message["error"]["code"] != "STORE_UNAVAILABLE":
            self.heartbeat.silent_at = math.inf
        if self._client._prefix:
            remove_prefix(self._client._prefix, message)
        if message.get("push") is None:
            self._on_response(message)
        else:
            self._on_push(message)

    def _on_response(self, message: Message) -> None:
        error = None if message["ok"] else from_response(message["error"])
        if message["id"] is None and error is not None:
            raise error  # An error without a request id is fatal.
        request = self.requests.pop(message["id"])
        if request is None:
            return
        # Closing cancels all waits, and releases a lock that was granted meanwhile.
        if self.is_closing and (request.op == "acquire" or (error and error.code == "CANCELLED")):
            if error is None and not self._bye.id:
                self.put(Request("cancel", {"request": request.id}))
            error = session_ended("the client was closed")
        request.settle(message, error)
        if request.timer_id:
            self.locks.schedule(request.timer_id)

    def _on_push(self, message: Message) -> None:
        push, lock = message["push"], self.locks.by_id.get(message.get("lock", 0))
        if push == "ping":
            self.ping(is_background=True)
        elif push == "draining":
            self.is_draining = True
        elif push == "closing":
            self.finish(session_ended(message["reason"]), is_expiry=False)  # for example, after a kick
        elif push == "lost" and lock is not None:
            lock._lose(*describe_loss(message))
        elif push in ("expiring", "yield") and lock is not None:
            lock._call(f"on_{push}")
        elif push in ("event", "resync") and message["watch"] in self.watches:
            self.watches[message["watch"]].add(message)

    def _due(self) -> float:
        """Returns when `run_timers` has work next."""
        heartbeat = self.heartbeat
        if self._wire is not None:
            return min(heartbeat.alive_until, heartbeat.silent_at, heartbeat.ping_at, self.locks.due())
        return min(heartbeat.alive_until, self.locks.due()) if self.hello else math.inf

    def run_timers(self) -> None:
        """Expires the session and its locks, renews locks and sends heartbeats. Raises if the server is silent."""
        if self.state not in (State.OPEN, State.DETACHED):
            return
        now, heartbeat = clock.now(), self.heartbeat
        if now >= heartbeat.alive_until:
            why = heartbeat.describe_pause() or self.connector.refusal() or "no response from the server"
            return self.finish(session_ended(why))
        self.locks.run_timers(now, is_connected=self.state is State.OPEN)
        if self.state is State.OPEN:
            if now >= heartbeat.silent_at:
                raise ConnectionResetError("no response from the server")
            if now >= heartbeat.ping_at:
                self.ping(is_background=True)

    def attach(self, wire: Wire, response: Message, sent: float) -> None:
        """Continues on a connection whose server has accepted the hello that was sent at `sent`."""
        self.heartbeat.start(response, self.hello or response, sent)
        if self.state is State.DETACHED:
            self.resumes += 1
        self._wire = wire
        self._enter(State.OPEN)
        reconcile(response, self.requests, self.locks, wire, self.put)
        self.hello = self.hello or response
        self.opened.open()
        self.tried.open()

    def needs_resume(self) -> bool:
        """False if the session is closing or draining, and has nothing left that a resume would save."""
        if self.is_closing:
            return self._has_kept_locks or bool(self.work.in_use)
        # A request that failed as "unavailable" may have been granted. Only a resume reveals that [P-109].
        # A session whose releases a failover can forget [P-200] is never told to drain.
        is_empty = self.is_draining and self.locks.is_empty()
        return not is_empty or any(one.op != "ping" for one in self.requests.by_id.values())

    def _reconnect(self, error: Exception, connected_at: float) -> None:
        """Handles a disconnect: resumes within the grace period, or ends the session."""
        assert self._wire is not None
        self._wire.socket.close()
        self._wire = None
        if self.state is State.ENDED:
            return
        self._enter(State.DETACHED)
        self._interrupt_watches()
        if "secret" not in self.hello:
            # Other clients may already hold the locks, including those with a release in flight.
            return self.finish(session_ended(str(error)), is_expiry=False)
        if self.is_closing:
            self._wind_down()
        if clock.now() - connected_at < clock.RESUME_SECONDS_MAX:
            # Back off, so that a server that drops every connection is not flooded.
            until = clock.now() + clock.backoff(0)
            while self.end is None and clock.now() < until:
                self.idle(until)
        resume = {"session": self.hello["session"], "secret": self.hello["secret"]}
        self.connector.connect(self, to_fields(resume=resume, early_release=self.connector.early_release), error)

    def idle(self, until: float, connection: Optional[socket.socket] = None) -> None:
        """Sleeps once while disconnected, at most until `until` or input on `connection`, and runs what is due."""
        self._sleep(min(self._due(), until), connection, False)
        self.run_timers()

    def _sleep(self, until: float, connection: Optional[socket.socket], has_output: bool) -> bool:
        """Sleeps and then runs the queued calls. Returns whether `connection` may have input."""
        if self.callbacks:
            self._start_callbacks()
        now = clock.now()
        seconds = min(max(until - now, 0), clock.SLICE_SECONDS)
        self.heartbeat.detect_pause(now, seconds)
        has_input = self._mailbox.sleep(seconds, connection, has_output)
        self.heartbeat.detect_pause(clock.now(), 0)
        self._mailbox.run_calls()
        return has_input

    def _close_sockets(self) -> None:
        if self._wire is not None:
            self._wire.socket.close()
        self._mailbox.close()
