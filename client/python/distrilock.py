"""
Python client for distrilock, a distributed lock manager. All durations are in seconds.

    with distrilock.connect("distrilock://127.0.0.1:13123", name="billing-1", grace=10) as client:
        with client.lock("invoice/42", wait=30, reason="rebill") as lock:
            db.execute(sql, lock.token)  # the database rejects older tokens

Design: a `Client` has one current session, and opens a new one when a request finds that it has ended. Each
session has an I/O thread that owns the socket, sends heartbeats, renews locks and reports losses. Callers
queue a request, wake the thread and wait for the response. If an exception such as KeyboardInterrupt
interrupts the wait, the request is cancelled on the server.

Lock expiry is tracked on the local clock, from when the request was sent and minus a safety margin, so a lock
expires locally before it expires on the server. With `grace`, the session is resumed after a disconnect. A
lost lock is never reacquired automatically.

References such as [P-18] are rules in docs/internals/protocol.md.
"""
from __future__ import annotations

import _thread
import atexit
import collections
import contextlib
import copy
import errno
import functools
import getpass
import inspect
import itertools
import json
import math
import os
import queue
import random
import re
import selectors
import socket
import ssl
import sys
import threading
import time
import traceback
import warnings
import weakref
from typing import (
    TYPE_CHECKING, Any, Callable, ContextManager, Deque, Dict, Iterable, Iterator, List, Optional, Set, Tuple,
    Type, TypedDict, Union,
)
from urllib.parse import SplitResult, urlsplit

if TYPE_CHECKING:
    from typing_extensions import Unpack

__version__ = "0.1.0"

PORT = 13123
RESPONSE_SECONDS = 2.0  # how long to wait for a response after `wait` expires
RESUME_SECONDS_MAX = 1.0  # maximum backoff between connection attempts
SLICE_SECONDS = 2.0  # longest sleep of the I/O thread, because timers stop during system suspend
HEAD_START_SECONDS = 1.0  # how long to wait for a server before also trying the next
STOP_SECONDS = 1.0  # time for the holder of an expired lock to stop before the client releases it
RECORD_SECONDS = 5.0  # how long a clustered daemon tries to write a request to etcd before rejecting it
STORE_RETRY_SECONDS = 30.0  # how long to retry while the server's store is unavailable
TTL_MS_MIN = 100  # the server rejects shorter TTLs
MISSED_BEATS_MAX = 3  # missed heartbeats after which the connection counts as dead [P-17]

Message = Dict[str, Any]
Names = Union[str, Iterable[str]]
# Callback for a successful response. Also receives the time at which the request was sent.
Done = Callable[[Message, float], None]


class LockError(Exception):
    """Base class of distrilock errors. Check the subclass or `code`, never the message."""

    def __init__(self, message: str, code: str = "INTERNAL", **details: Any) -> None:
        super().__init__(message)
        self.code = code
        self.blocked_by: List[Message] = details.get("blockedBy", [])  # conflicting holders, then waiters
        self.cycle: List[Message] = details.get("cycle", [])  # for DEADLOCK: the wait cycle
        self.done: Message = details.get("done", {})  # for DONE: `at` (Unix ms) and `by` (the client)
        self._session_unknown: bool = details.get("sessionUnknown", False)  # see [P-15]
        self._detail: str = details.get("detail", message)  # the cause alone, for use in other messages


class LockTimeout(LockError, TimeoutError):
    """The lock was not granted within `wait`. `blocked_by` lists the conflicting holders and waiters."""


class LockBusy(LockError):
    """The lock is not available, and `wait` was 0."""


class LockDone(LockError):
    """The job already completed within the last `every` seconds. See `done`."""


class LockDenied(LockError, PermissionError):
    """The access key is missing or invalid, or lacks the required permission."""


class LockLost(LockError):
    """The lock ended before it was released. Another client may hold it now."""


class ServerGone(LockError, ConnectionError):
    """No server is reachable, or the session has ended and its locks are lost."""


_BLOCKED = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CLASSES = {
    "TIMEOUT": LockTimeout, "BUSY": LockBusy, "DONE": LockDone, "NOT_HELD": LockLost, "DENIED": LockDenied,
    "UNAUTHENTICATED": LockDenied, "SESSION_GONE": ServerGone, "UNREACHABLE": ServerGone,
}
# Connection errors for which retrying cannot help.
_PERMANENT_ERRORS = {
    "UNSUPPORTED", "UNAUTHENTICATED", "DENIED", "BAD_REQUEST",
    ssl.SSLCertVerificationError, FileNotFoundError,
}


class AcquireOptions(TypedDict, total=False):
    """
    Options for acquiring a lock. Durations are in seconds.

    Options are sent to the server with camelCase names (`max_hold` as `maxHold`). A new protocol field needs
    an entry here only for type checkers, and an entry in `_SECONDS` if it is a duration.
    """

    wait: Optional[float]  # maximum wait; 0 fails immediately if busy, None (default) has no limit
    slots: int  # makes the name a semaphore with this many slots; see `lock.slot`
    take: int  # number of slots to acquire atomically (default 1)
    any: int  # acquire only this many of the names, whichever are free first
    mode: str  # "exclusive" (default), "shared", "update", or one of NL CR CW PR PW EX
    reason: Optional[str]  # why you need the lock, shown to other clients and operators
    labels: Optional[Dict[str, str]]
    owner: Optional[str]  # identifies the requesting task, which enables deadlock detection
    ttl: Optional[float]  # the lock expires this long after its last renewal; renewed automatically
    max_hold: Optional[float]  # maximum hold time, which renewals do not extend
    at_least: Optional[float]  # minimum hold time: the name stays locked even after a release
    every: Optional[float]  # raise LockDone if the job completed within this period
    on_lost: Optional[Callable[[Lock], object]]  # each callback invocation runs in its own thread
    on_expiring: Optional[Callable[[Lock], object]]  # a third of `ttl` or `max_hold` is left
    on_yield: Optional[Callable[[Lock], object]]  # another request started waiting for the lock


_SECONDS = {"wait", "ttl", "max_hold", "at_least", "every", "grace"}
_CALLBACKS = ("on_lost", "on_expiring", "on_yield")


def _fields(**options: Any) -> Message:
    """Converts options to request fields, with camelCase names and durations in milliseconds."""
    fields = {}
    for option, value in options.items():
        first, *others = option.split("_")
        if first == "on" and option not in _CALLBACKS:
            raise TypeError(f"Unknown callback {option}. Expected one of: {', '.join(_CALLBACKS)}.")
        # The server rejects unknown fields, but it would accept `maxHold` and read it as milliseconds.
        if option in ("id", "op") or not option.islower():
            raise TypeError(f"Unknown option {option}.")
        if value is not None and first == "on" and (not callable(value) or _is_lazy(value)):
            raise TypeError(f"Invalid {option}={value!r}: expected a synchronous function.")
        if value is not None and first != "on":
            value = round(_seconds(option, value) * 1000) if option in _SECONDS else value
            fields[first + "".join(map(str.title, others))] = value
    return fields


def _seconds(option: str, value: Any) -> float:
    """Validates a duration. Raises ValueError if it is invalid."""
    try:
        is_time = value is not True and math.isfinite(value) and 0 <= value < 1e9
    except TypeError:
        is_time = False
    if not is_time:
        raise ValueError(f"Invalid {option}={value!r}: expected a number of seconds.")
    return float(value)


class Client:
    """
    Connects to the first reachable server. A client is thread-safe, and a forked child gets its own session.

        with distrilock.connect("distrilock://a:13123,distrilock://b:13123", grace=10) as client:
            print(client.who("invoice/42")["held"])

    - `servers`: a list or comma-separated string of `distrilock://host:13123` or, for TLS,
      `distrilocks://host`. If omitted, the CLI's configuration applies: DISTRILOCK_SERVER,
      DISTRILOCK_ACCESS_KEY_FILE and DISTRILOCK_CA_FILE, or a settings file (docs/reference/cli.md).
    - `name`, `host`: shown to other clients and operators. Default: the current user and host name.
    - `access_key`: a string, or a function that is called in another thread before each connection attempt.
    - `ca_file`: path of the PEM file with the CA certificates to trust.
    - `grace`: seconds for which locks and queue positions survive a disconnect. Emits a warning if the server
      grants less.
    - `connect_timeout`: seconds to keep trying the servers, initially and whenever a request needs a new
      session (2 s with `wait=0`). During a resume it also limits `who` and `ask`, whereas lock requests wait
      for the resume if the session holds or awaits any lock.

    Raises ServerGone if no server is reachable, LockDenied if the access key is rejected, and ValueError for
    an invalid address or duration.
    """

    def __init__(
        self,
        servers: Union[str, Iterable[str], None] = None,
        *,
        name: Optional[str] = None,
        host: Optional[str] = None,
        access_key: Union[str, Callable[[], Optional[str]], None] = None,
        ca_file: Optional[str] = None,
        grace: Optional[float] = None,
        connect_timeout: float = 10,
    ) -> None:
        if servers is None:
            settings = _settings()
            servers = settings.get("DISTRILOCK_SERVER", f"distrilock://127.0.0.1:{PORT}")
            ca_file = ca_file or settings.get("DISTRILOCK_CA_FILE")
            if access_key is None and "DISTRILOCK_ACCESS_KEY_FILE" in settings:
                access_key = _reader(_read, settings["DISTRILOCK_ACCESS_KEY_FILE"])
        servers = servers.split(",") if isinstance(servers, str) else servers
        self._servers = [_address(server) for server in servers]
        if not self._servers:
            raise ValueError("Invalid servers=[]: expected at least one address.")
        self._name = _display_name(getpass.getuser) if name is None else name
        self._host = _display_name(socket.gethostname) if host is None else host
        self._grace = None if grace is None else _seconds("grace", grace)
        self._access_key = access_key
        self._tls = _reader(_tls_context, ca_file) if ca_file else ssl.create_default_context
        self._connect_timeout = _seconds("connect_timeout", connect_timeout)
        self._is_closed = False
        self._sessions: Set[_Session] = set()
        self._opening = threading.RLock()
        _clients.add(self)
        # During the first connect, other exceptions (from the access key callback, say) propagate to the
        # caller.
        self._retryable: Tuple[Type[Exception], ...] = (OSError, LockError, ValueError)
        try:
            given = self._session().hello.get("grace", 0)
            if self._grace is not None and given < round(self._grace * 1000):
                text = f"The server reduced the grace period from {self._grace:g} s to {given / 1000:g} s."
                warnings.warn(text, stacklevel=2)
        except BaseException:
            self.close()
            raise
        self._retryable = (Exception,)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the client, ending all its locks and pending requests. Idempotent."""
        _close([self])

    def lock(self, names: Names, **options: Unpack[AcquireOptions]) -> ContextManager[Lock]:
        """
        Holds a lock for the duration of a `with` block. Several names are acquired atomically.

            with client.lock("invoice/42", wait=30) as lock:
                rebill(lock.token)

        Raises LockTimeout if `wait` expires, or another LockError if the request is rejected. Raises LockLost
        at the end of the block if the lock was lost, unless the block raised its own exception.

        Also works as a decorator. Raises TypeError for a function that returns an awaitable or a generator,
        because its work would run after the release.
        """
        return _Block(self._hold, (names,), options)

    def _hold(self, names: Names, **options: Any) -> Iterator[Lock]:
        taken: List[Lock] = []
        try:
            lock = self._acquire(names, taken, **options)
            yield lock
            if not lock.release():
                lock.check()
        except BaseException:
            _release_quietly(taken)
            raise

    def once(self, name: str, work: Callable[[Lock], object], **options: Unpack[AcquireOptions]) -> bool:
        """
        Calls `work(lock)` under a lock, unless any client has completed it within the last `every` seconds.

            client.once("nightly", lambda lock: backup(), every=24 * 3600)

        Returns whether `work` ran. If `work` raises, the exception propagates and the job remains due. Other
        errors are the same as for `lock`.
        """
        if options.get("every") is None:
            raise TypeError("once() requires every=<seconds>.")
        with contextlib.ExitStack() as stack:
            try:
                # Bypass `self.lock`: `_is_interrupt` would misclassify errors that pass through a subclass
                # override.
                lock = stack.enter_context(_Block(self._hold, (name,), options))
            except LockDone as error:
                if _is_interrupt(error):
                    raise
                return False
            _require_sync("once", work(lock))
            lock.set_done()
        return True

    def acquire(self, names: Names, **options: Unpack[AcquireOptions]) -> Lock:
        """
        Acquires and returns a lock, for cases where a `with` block does not fit.

            lock = client.acquire("invoice/42", wait=30)
            lock.release()

        Raises LockTimeout if `wait` expires, LockBusy on a conflict with `wait=0`, ServerGone if no server is
        reachable, or another LockError if the request is rejected.
        """
        taken: List[Lock] = []
        try:
            return self._acquire(names, taken, **options)
        except BaseException:
            _release_quietly(taken)
            raise

    def who(self, name: str) -> Message:
        """
        Returns a dict with the lists `held` and `waiting` for a name. For locks held through another daemon
        on the same directory, `outside` gives the mode (or None) and `outsideHolder` the holder.
        """
        return self.ask("who", name=name)

    def ask(self, op: str, **fields: Any) -> Message:
        """
        Sends a raw protocol request and returns the response. Durations here are in milliseconds.

            client.ask("break", name="a", token=7, reason="host is down")

        Raises LockError if the request is rejected, and ValueError for operations that would change this
        client's locks without updating their Lock objects.
        """
        if op in ("releaseAll", "release", "cancel", "convert", "renew"):
            raise ValueError(f"ask() does not support {op}. Use the Lock methods or close().")
        # A draining daemon rejects new sessions but still serves sessions that hold locks.
        holding = next((one for one in list(self._sessions) if one.end is None and one._locks), None)
        session = holding if holding is not None and self._current() is None else self._session()
        return session.ask(op, fields, offline_timeout=max(self._connect_timeout, 0.1))

    def _acquire(self, names: Names, taken: List[Lock], **options: Any) -> Lock:
        """Appends each grant to `taken` on arrival, so that the caller can release it after any interrupt."""
        wait: Optional[float] = options.pop("wait", None)
        wait = None if wait is None else _seconds("wait", wait)
        until = math.inf if wait is None else _now() + wait
        if isinstance(names, (bytes, int)):
            raise TypeError(f"Lock name must be a str, got {type(names).__name__}.")
        fields = _fields(**options, **({"name": names} if isinstance(names, str) else {"names": list(names)}))
        # Convert here, so that an unusable number fails in the caller rather than in the I/O thread.
        options.update({name: float(options[name]) for name in ("ttl", "max_hold") if options.get(name)})
        due = _now()
        if options.get("on_yield"):
            fields["yield"] = True
        has_failed_over, failures = False, 0
        deadline = due + RESPONSE_SECONDS if wait == 0 else until
        while True:
            try:
                session = self._session(deadline)
            except LockError as error:
                if wait and _now() >= until and not _is_interrupt(error):
                    raise LockTimeout(str(error), "TIMEOUT") from error
                raise
            left = None if wait is None else max(until - _now(), 0)
            granted = functools.partial(Lock, session, options)
            if "every" in fields:
                fields["overdue"] = round((_now() - due) * 1000)
            try:
                session.ask("acquire", fields, left, lambda *grant: taken.append(granted(*grant)))
                taken[-1]._confirm(until)
                return taken[-1]
            except LockBusy as error:
                if wait and not _is_interrupt(error):
                    raise LockTimeout(str(error), "TIMEOUT", blockedBy=error.blocked_by) from error
                raise
            except LockError as error:
                if _is_interrupt(error):
                    raise
                # The store outage that ended the previous session may be ongoing, so keep retrying.
                if has_failed_over and error.code == "STORE_UNAVAILABLE" and not taken and _now() < until:
                    time.sleep(max(0, min(_backoff(failures), until - _now())))
                    failures += 1
                    continue
                # Retry if the session has ended, the server is draining, or the request ended with an unknown
                # outcome while disconnected [P-25].
                session.is_draining |= error.code == "DRAINING"
                is_unknown = error.code == "NOT_HELD" and not taken
                # After a process stall, the session may have expired and taken the new lock with it.
                is_past = session.end is not None or _now() >= session.alive_until
                is_unconfirmed = bool(taken) and error.code == "STORE_UNAVAILABLE"
                is_over = is_past and (is_unconfirmed or isinstance(error, (ServerGone, LockLost)))
                if self._is_closed or not (session.is_draining or is_over or is_unknown):
                    raise
                if is_over and not has_failed_over and _now() > until + RESPONSE_SECONDS:
                    deadline = _now() + RESPONSE_SECONDS  # The process stalled, so allow one final attempt.
                if _now() >= deadline:
                    raise LockTimeout(str(error), "TIMEOUT") from error
                if is_over:
                    taken.clear()
                has_failed_over |= not is_unknown
            # Add jitter, so that the clients of a failed server do not all retry together.
            time.sleep(_backoff(0))

    def _current(self) -> Optional[_Session]:
        """Returns the session for new requests, skipping draining sessions, which only keep their locks."""
        for session in list(self._sessions):
            if session.end is None and not session.is_draining:
                return session
            if session.end is not None and not session._thread.is_alive():
                self._sessions.discard(session)
        return None

    def _session(self, until: float = math.inf) -> _Session:
        """
        Returns the session for new requests, opening one if necessary. Connecting continues in the background
        after `until`, so that a later caller can use the session.
        """
        if self._is_closed:
            _exit_daemon_thread()
            raise _gone("the client was closed")
        self._connect_until = _now() + max(self._connect_timeout, 0.1)
        with self._opening:
            session = self._current() or _Session(self)
        if session.opened.wait(max(min(until, self._connect_until) - _now(), 0.1)) and session.hello:
            return session
        if self._is_closed:
            raise _gone("the client was closed")
        failures = [session.failures.get(one, TimeoutError("response timed out")) for one in self._servers]
        for last in failures:
            if not isinstance(last, self._retryable):
                raise last
        text = "; ".join(f"{server.geturl()}: {error}" for server, error in zip(self._servers, failures))
        # A rejection from one server is more informative than another server being unreachable.
        cause = next((one for one in failures if isinstance(one, LockError)), last)
        code = cause.code if isinstance(cause, LockError) else "UNREACHABLE"
        raise _CLASSES.get(code, ServerGone)(_sentence(f"Cannot connect to {text}"), code) from cause


connect = Client


def lock(names: Names, **options: Unpack[AcquireOptions]) -> ContextManager[Lock]:
    """
    Like `Client.lock`, but uses a temporary connection with a 30 s grace period. `wait` starts once
    connected.

        with distrilock.lock("backup", wait=0):
            backup()
    """

    def hold() -> Iterator[Lock]:
        with connect(grace=30) as client, client.lock(names, **options) as held:
            yield held

    return _Block(hold, (), {})


class _Block(contextlib._GeneratorContextManager):  # type: ignore[type-arg]
    """Like the result of `contextlib.contextmanager`, but refuses to decorate coroutines and generators."""

    def __enter__(self) -> Any:
        if not hasattr(self, "args"):
            raise RuntimeError("This context manager is single-use. Call lock() for each with block.")
        return super().__enter__()

    def __call__(self, work: Any) -> Any:
        if _is_lazy(work):
            raise TypeError("lock() requires a synchronous function, not a coroutine or generator.")

        # Also check the result, because another decorator may hide a coroutine or generator function.
        @functools.wraps(work)
        def checked(*args: Any, **keywords: Any) -> Any:
            return _require_sync("lock", work(*args, **keywords))

        return super().__call__(checked)


def _is_lazy(function: object) -> bool:
    """Returns whether this is a coroutine or generator function, whose body does not run when called."""
    tests = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    try:
        return any(test(each) for test in tests for each in (function, type(function).__call__))
    except TypeError:  # raised for mocks that imitate a function
        return False


def _require_sync(caller: str, result: Any) -> Any:
    """Returns `result`, or raises TypeError if it is deferred work such as a coroutine or generator."""
    if inspect.iscoroutine(result):
        result.close()
    is_block = isinstance(result, contextlib._GeneratorContextManagerBase)
    if is_block or inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"{caller}() requires a synchronous function, not a coroutine or generator.")
    return result


class Lock:
    """
    A granted lock.

    - `token`: the fencing token. The protected resource should reject tokens lower than the highest it has
      seen. `tokens` has a token for each name, and `slots` for each semaphore slot.
    - `held`: True until the lock is released or lost.
    - `lost`: a threading.Event that is set when the lock is lost. On expiry, that is shortly before the
      server can grant the lock to another client.
    """

    def __init__(self, session: _Session, options: Message, grant: Message, sent: float) -> None:
        every = grant.get("all", [grant])
        self.name: str = grant["name"]
        self.tokens: Dict[str, int] = {}
        for one in every:  # the slots of a semaphore share one name
            self.tokens.setdefault(one["name"], one["token"])
        self.slot: Optional[int] = grant.get("slot")  # zero-based; the first if several were taken
        self.slots: Dict[int, int] = {one["slot"]: one["token"] for one in every if "slot" in one}
        # Values stored by previous holders: `text`, and `valid` (False if the writer died without releasing).
        self.values: Dict[str, Message] = {one["name"]: one["value"] for one in every if "value" in one}
        self.mode: str = grant["mode"]
        self.lost = _Lost(self)
        self._id: int = grant["lock"]
        self._session = session
        self._options = options
        self._loss_text: Optional[str] = None  # set once the lock is lost
        self._loss_reason: Optional[str] = None  # the server's reason code, if the server reported the loss
        self._is_releasing = self._is_released = False
        self._has_early_yield = self._is_handed_over = False
        self._ttl: float = options.get("ttl") or math.inf
        self._max_hold: float = options.get("max_hold") or math.inf
        # After a long wait the time of the grant is unknown, so a renewal must establish the remaining time.
        self._is_late = _now() - sent > min(self._ttl / 3, self._max_hold / 100)
        self._until = _deadline_of(_now() if self._is_late else sent, min(self._ttl, self._max_hold))
        self._renew_at = sent + self._ttl / 3
        self._last_change = 0
        self._renewal: Optional[_Request] = None  # the most recent renewal
        # If the session's validity has run out (after a stall, for example), confirm it with a ping [P-18].
        self._validity_ping = session.ping() if _now() >= session.valid_until else None
        session.track(self._id, self)

    def __repr__(self) -> str:
        return f"<distrilock.Lock {self.name} {self.mode} token={self.token} held={self.held}>"

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        """Releases the lock. Raises LockLost if it was lost, unless the block raised its own exception."""
        if failure is not None:
            _release_quietly([self])
        elif not self.release():
            self.check()

    @property
    def token(self) -> int:
        return self.tokens[self.name]

    @property
    def held(self) -> bool:
        return not self._is_releasing and not self.lost.is_set()

    def check(self) -> None:
        """Raises LockLost unless the lock is held."""
        if not self.held:
            state = f"lost: {self._loss_text}" if self._loss_text else "already released"
            raise LockLost(_sentence(f'Lock "{self.name}" was {state}'), "NOT_HELD")

    def release(self) -> bool:
        """
        Releases the lock. Returns False if it had already been lost. Raises LockError if the server could not
        release it. The lock counts as not held in every case, and you can safely call this again.
        """
        self._release()
        return self._loss_text is None

    def _release(self, timeout: float = -1) -> None:
        if not self._is_released and not self.lost.is_set():
            # Never reset this flag: the release may take effect before the response, or despite an error.
            self._is_releasing = True
            try:
                # A lock that is already gone counts as released. An earlier loss is reported by a push.
                with _ignoring(LockLost, ServerGone):
                    request = _Request("release", {"lock": self._id}, self._released)
                    self._session.send(request)
                    if _may_wait():
                        request.result(timeout)
                self._released()
            finally:
                self._session.track(self._id, None)

    def _released(self, *_: object) -> None:
        self._is_releasing = self._is_released = True
        self._session.track(self._id, None)

    def convert(self, mode: str, wait: Optional[float] = None) -> None:
        """
        Changes the mode without releasing the lock. An upgrade also refreshes `values`.

            lock.convert("exclusive", wait=5)

        Raises LockLost if the lock was lost. After LockTimeout or another LockError you keep the old mode,
        but an unresponsive server may still apply the change later, updating `mode` and `token`. After
        requesting a downgrade, always assume the weaker mode.
        """

        def done(response: Message, _sent: float) -> None:
            self.mode, self.tokens[self.name] = response["mode"], response["token"]
            self.values = {self.name: response["value"]} if "value" in response else {}

        self.check()
        wait = None if wait is None else _seconds("wait", wait)
        self._request("convert", {"lock": self._id, "mode": mode}, wait, done)
        if self.lost.is_set():  # The process may have stalled since the response was sent.
            self.check()

    def renew(self, ttl: Optional[float] = None) -> None:
        """
        Extends the lock by `ttl` seconds from now (default: the current TTL). Renewal is automatic, so you
        need this only to change the TTL. Raises LockLost if the lock is not held.
        """
        self.check()
        self._detect_loss(self._send_renewal(ttl).result)

    def set_value(self, text: str) -> None:
        """
        Stores up to 1,024 UTF-8 bytes, which later holders read from `values`. Requires a single name in mode
        PW or EX. Raises LockLost if the lock is not held.
        """
        self.check()
        self._request("set", {"lock": self._id, "value": text})

    def set_done(self) -> None:
        """
        Records that the job has completed, for a lock acquired with `every`. Retries for 30 s while the
        server's store is unavailable, since the job would otherwise run again. Raises LockLost if the lock is
        not held.
        """
        self.check()
        try:
            self._retry_on_outage(lambda: self._request("set", {"lock": self._id, "done": True}))
        except LockError:
            self.check()
            raise

    def _retry_on_outage(self, ask: Callable[[], None], until: float = math.inf) -> None:
        """Retries on STORE_UNAVAILABLE while the lock is held. Raises the last error."""
        until = min(until, _now() + STORE_RETRY_SECONDS)
        while True:
            try:
                return ask()
            except LockError as error:
                if error.code != "STORE_UNAVAILABLE" or _now() >= until or _is_interrupt(error):
                    raise
                time.sleep(0.5)
                if not self.held:
                    raise

    def _request(self, *request: Any) -> None:
        self._detect_loss(lambda: self._session.ask(*request))

    def _detect_loss(self, ask: Callable[[], object]) -> None:
        """Runs a request, and reports the end of the session as LockLost."""
        try:
            ask()
        except ServerGone:
            self.check()
            raise

    def _confirm(self, until: float) -> None:
        """Confirms that a new grant is still valid, within the wait that ends at `until`."""

        def response(request: _Request) -> None:
            left = max(until + RESPONSE_SECONDS - _now(), RESPONSE_SECONDS / 2)
            request.result(-1 if left == math.inf else left)

        try:
            if self._validity_ping is not None:
                response(self._validity_ping)
            if self._is_late:
                self.check()
                self._retry_on_outage(lambda: self._detect_loss(lambda: response(self._send_renewal())), until)
            self.check()
        except LockTimeout:
            self._session.send(_Request("cancel", {"request": self._id}))
            self._released()
            raise
        except LockLost as error:
            # The caller never received the lock, so report an outage rather than a lost lock.
            is_outage = self._loss_reason == "store" or _now() >= self._session.valid_until
            if is_outage and self._session.end is None and not _is_interrupt(error):
                raise LockError(str(error), "STORE_UNAVAILABLE") from error
            raise
        if self._options.get("on_yield"):
            self._session.run(self._hand_over)

    def _hand_over(self) -> None:
        self._is_handed_over = True
        if self._has_early_yield and self.held:
            self._call("on_yield")

    def _deadline(self) -> float:
        is_pending = self._validity_ping is not None and not self._validity_ping.settled.is_open
        return min(self._until, self._session.alive_until, math.inf if is_pending else self._session.valid_until)

    def _check_expiry(self) -> None:
        """
        Marks the lock as lost if it has expired. Safe in any thread; the I/O thread later calls `_lose`.
        """
        if self._loss_text is None and not self._is_releasing and _now() >= self._deadline():
            is_over = _now() >= self._until
            unconfirmed = self._session.refusal() or "the server did not confirm it in time"
            self._loss_text = "its ttl or max_hold expired" if is_over else unconfirmed

    def _lose(self, why: str, is_expiry: bool = True, reason: Optional[str] = None) -> None:
        """Reports the loss of the lock. Runs in the I/O thread."""
        self._session.track(self._id, None)
        if is_expiry and self._is_releasing and self._loss_text is None:
            return  # The release began before the lock expired.
        if self._loss_text is None:
            self._loss_reason, self._loss_text = reason, why
        self.lost.set()
        self._call("on_lost")

    def _call(self, callback: str) -> None:
        """
        Runs a callback in a new thread, because it may block on a response that the I/O thread must read.
        """
        function = self._options.get(callback)
        if callback == "on_yield" and not self._is_handed_over:
            # Defer, or the callback could release the lock before the caller has it.
            self._has_early_yield = True
        elif function is not None and not self._session.is_closing:
            thread = threading.Thread(
                target=lambda: _require_sync(callback, function(self)), name=callback, daemon=True
            )
            self._session.callbacks.append(thread)

    def _send_renewal(self, ttl: Optional[float] = None) -> _Request:
        def done(response: Message, sent: float) -> None:
            # Ignore the response to a renewal that predates the latest TTL change.
            if request.id < self._last_change:
                return
            self._ttl = ttl or self._ttl
            life = min(self._ttl, self._max_hold)
            # `expiresIn` is absent if the lock's first TTL was rejected, although that TTL may still take
            # effect.
            left = _deadline_of(0, life, min(life, response.get("expiresIn", math.inf) / 1000))
            # The server measured `left` between `sent` and now. Clamp the known deadline to that range.
            known = -math.inf if self._is_late else self._until
            self._until = max(sent + left, min(known, _now() + left))
            self._is_late = False
            self._renew_at = sent + self._ttl / 3

        def send() -> None:
            self._session.put(request)
            self._renewal = request
            if ttl and round(ttl * 1000) >= TTL_MS_MIN:
                self._last_change = request.id
                # The new TTL may take effect before the response arrives, or despite an error.
                self._ttl = min(self._ttl, ttl)
                self._until = min(self._until, _deadline_of(request.sent, ttl))
            self._renew_at = _now() + min(self._ttl, ttl or self._ttl) / 6
            self._session.due = 0

        request = _Request("renew", _fields(lock=self._id, ttl=ttl), done)
        ttl = None if ttl is None else float(ttl)
        self._session.run(send)
        return request


class _Latch:
    """
    A one-shot event that is safe with signal handlers. threading.Event can deadlock: if a handler interrupts
    a waiter and then awaits a response, the I/O thread blocks on the Event's internal lock.
    """

    def __init__(self) -> None:
        self.is_open = False
        self._waiting: Set[threading.Lock] = set()  # one per waiter, so an interrupt affects no others

    def open(self) -> None:
        self.is_open = True
        for waiting in list(self._waiting):
            with contextlib.suppress(RuntimeError):  # already released
                waiting.release()

    def wait(self, timeout: float = -1) -> bool:
        if not self.is_open and not _may_wait():
            raise LockTimeout("Cannot wait for a response in the client's I/O thread.", "TIMEOUT")
        waiting = threading.Lock()
        waiting.acquire()
        self._waiting.add(waiting)
        try:
            if not self.is_open:
                waiting.acquire(timeout=timeout)
        finally:
            self._waiting.discard(waiting)
        _exit_daemon_thread()
        return self.is_open


class _Lost(threading.Event):
    """The `lock.lost` event. Also checks the clock, because the I/O thread may be delayed."""

    def __init__(self, lock: Lock) -> None:
        super().__init__()
        self._lock = lock
        self._latch = _Latch()

    def is_set(self) -> bool:
        self._lock._check_expiry()
        return self._lock._loss_text is not None

    def set(self) -> None:
        self._latch.open()

    def wait(self, timeout: Optional[float] = None) -> bool:
        self._latch.wait(-1 if timeout is None else max(timeout, 0))
        return self.is_set()


class _Request:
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
        self._body = json.dumps({"op": op, **fields}, allow_nan=False)
        self.settled = _Latch()

    def frame(self) -> bytes:
        return f'{{"id": {self.id}, {self._body[1:]}\n'.encode()

    def resend_frame(self) -> bytes:
        """Returns the frame to resend, with `wait` and `overdue` adjusted for the elapsed time."""
        fields, late = {"id": self.id, **json.loads(self._body)}, int((_now() - self.sent) * 1000)
        if fields.get("wait"):  # Keep it above 0, so the request fails with TIMEOUT rather than BUSY.
            fields["wait"] = max(1, fields["wait"] - late)
        if "every" in fields:
            fields["overdue"] = fields.get("overdue", 0) + late
        return f"{json.dumps(fields)}\n".encode()

    def settle(self, response: Message, error: Optional[Exception] = None) -> None:
        self.response, self.error = response, error
        try:
            if error is None and self.done is not None:
                self.done(response, self.sent)
        finally:
            self.settled.open()

    def result(self, timeout: float = -1) -> Message:
        if not self.settled.wait(timeout):
            raise LockTimeout(f"The {self.op} request timed out: no response from the server.", "TIMEOUT")
        if self.error is not None:
            # Copy the error, because requests can share it and each raise modifies its traceback.
            raise copy.copy(self.error)
        return self.response


class _Session:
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

    def __init__(self, client: Client) -> None:
        self.opened = _Latch()  # also opens if connecting fails
        self.hello: Message = {}  # the first hello response
        self.failures: Dict[SplitResult, Exception] = {}  # connection errors by server
        self.end: Optional[LockError] = None
        self.is_draining = self.is_closing = False
        self.alive_until = -math.inf  # end of the session lease [P-95]
        self.valid_until = -math.inf  # the server guarantees the locks until this time [P-18]
        self.due = math.inf  # the next timer deadline
        self.callbacks: List[threading.Thread] = []  # callback threads that have not been started
        self._client = client
        self._address = client._servers[0]
        self._pending_resumes: Set[SplitResult] = set()  # servers with an unanswered resume request
        self._candidates: Set[SplitResult] = set()  # servers that may have taken over the session
        self._is_gone_at_home = False
        self._locks: Dict[int, Lock] = {}
        self._requests: Dict[int, _Request] = {}
        self._last_id = 0
        self._lost: Deque[Tuple[float, int]] = collections.deque()  # (release time, id) of expired locks
        self._calls: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._socket: Optional[socket.socket] = None
        self._bye: Optional[_Request] = None
        self._input = b""
        self._output = bytearray()
        self._wake_reader, self._wake_writer = socket.socketpair()
        self._wake_reader.setblocking(False)
        self._wake_writer.setblocking(False)
        _connections.update((self._wake_reader, self._wake_writer))
        self._thread = threading.Thread(target=self._run, name="distrilock", daemon=True)
        try:
            client._sessions.add(self)
            _start(self._thread)
        except BaseException as error:
            self.end = ServerGone(_sentence(f"Cannot connect: {error}"), "UNREACHABLE")
            self._close_sockets()
            if isinstance(error, RuntimeError):  # The process has too many threads.
                raise self.end from error
            raise

    def run(self, call: Callable[[], object]) -> None:
        """Schedules a call on the I/O thread. If the session has ended, the call may run twice."""
        self._calls.put(call)
        self._wake()
        if self.end is not None:  # The thread may already have exited.
            call()

    def send(self, request: _Request) -> None:
        self.run(functools.partial(self.put, request))

    def put(self, request: _Request) -> None:
        """Assigns an id to a request and adds it to the output buffer. Runs in the I/O thread."""
        if self.end is not None:
            if not request.id:  # A request with an id was already settled.
                request.settle({}, self.end)
            return
        # Ids must increase in send order [P-25].
        request.id = self._last_id = self._last_id + 1
        request.sent = _now()
        frame = request.frame()
        if len(frame) > self.hello["limits"]["frameBytesMax"]:
            why = f"the request ({len(frame)} bytes) exceeds the server's frame size limit."
            return request.settle({}, ValueError(f"Cannot {request.op}: {why}"))
        self._requests[request.id] = request
        if self._socket is not None:
            self._output += frame
            request.was_written = True

    def ask(
        self,
        op: str,
        fields: Message,
        wait: Optional[float] = None,
        done: Optional[Done] = None,
        offline_timeout: float = -1,
    ) -> Message:
        """
        Sends a request and waits for the response. Checks the connection every `offline_timeout` seconds and
        fails if it is down. Any exception, including an interrupt, cancels the request [P-31].
        """
        request = _Request(op, {**fields, **_fields(wait=wait)}, done)
        try:
            self.send(request)
            if wait is not None:
                # Wait in two steps, so that after a stall the I/O thread has time to read a buffered
                # response.
                request.settled.wait(wait + RESPONSE_SECONDS / 2)
            while not request.settled.wait(offline_timeout if wait is None else RESPONSE_SECONDS / 2):
                if self._socket is None and not wait:
                    if any(isinstance(one, LockDenied) for one in list(self.failures.values())):
                        raise LockDenied(_sentence(f"Cannot {op}: {self.refusal()}"), "UNAUTHENTICATED")
                    raise ServerGone(f"The {op} request failed: no server is reachable.", "UNREACHABLE")
                if wait is not None:
                    break
            return request.result(0)
        except BaseException:
            self.run(functools.partial(self._cancel, request))
            raise

    def _cancel(self, request: _Request) -> None:
        if request.op not in ("acquire", "convert") or not request.was_written:
            self._requests.pop(request.id, None)  # Do not resend it after a resume.
        elif request.id and request.error is None:
            if request.op == "acquire":  # A convert keeps its callback, since a cancel cannot undo it.
                request.done = None
            self.put(_Request("cancel", {"request": request.id}))
            if request.id in self._locks:
                self._locks[request.id]._released()

    def ping(self) -> _Request:
        request = _Request("ping", {}, self._extend_leases)
        self._ping_at = _now() + self._beat
        self.send(request)
        return request

    def track(self, lock_id: int, lock: Optional[Lock]) -> None:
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
        return max(min(sent, default=_now()) + RESPONSE_SECONDS - _now(), 0)

    def send_bye(self) -> None:
        """Sends `bye` to end the session on the server."""
        self.is_closing = True
        # Notify holders first, because the `bye` lets other clients acquire their locks.
        self.run(functools.partial(self._lose_all, "the client was closed"))
        if self._socket is not None:
            self._bye = _Request("bye", {})
            self.send(self._bye)

    def close(self) -> None:
        """Waits for the response to `send_bye`, then ends the session and joins the I/O thread."""
        if self._bye is not None and not _may_wait():
            return  # The session ends when the server closes the connection.
        try:
            if self._bye is not None:
                with _ignoring(LockError):  # The connection ends anyway.
                    self._bye.result(self.cleanup_timeout())
        finally:
            self.run(functools.partial(self.finish, _gone("the client was closed")))
            if _may_wait() and self._thread.is_alive():  # It may not have started yet.
                self._thread.join(RESPONSE_SECONDS)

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

    def _lose_all(self, why: str, is_expiry: bool = True) -> None:
        for lock in list(self._locks.values()):
            lock._lose(f"its session ended: {why}", is_expiry)

    def disown(self) -> None:
        """Abandons the parent's session in a forked child, without affecting the parent."""
        self.is_closing = True
        self.end = _gone("it belongs to the parent process")
        for lock in list(self._locks.values()):
            lock.lost = _Lost(lock)
            lock._lose("it belongs to the parent process", is_expiry=False)
        for request in list(self._requests.values()):  # One may be awaited here if a signal handler forked.
            request.settle({}, self.end)

    def _run(self) -> None:
        _io_threads.add(threading.get_ident())
        try:
            profile = _fields(name=self._client._name, host=self._client._host, pid=os.getpid())
            self._connect(_fields(client=profile, grace=self._client._grace))
            while self.end is None:
                try:
                    self._poll()
                except (OSError, LockError, ValueError) as error:
                    self._reconnect(error)
        except BaseException as error:
            self.finish(_gone(repr(error), "INTERNAL"))
            raise
        finally:
            self.opened.open()
            self._run_calls()
            self._start_callbacks()
            if self._socket is not None and _now() >= self.alive_until:
                self._end_expired_session(self._socket)
            self._flush()
            self._close_sockets()
            while not self._start_callbacks() and not self.is_closing:
                time.sleep(0.1)
            _io_threads.discard(threading.get_ident())

    def _end_expired_session(self, connection: socket.socket) -> None:
        """
        Sends `bye` for a session that expired locally after a stall, because the server would otherwise keep
        its locks for the grace period. Gives holders time to stop first.
        """
        until = _now() + STOP_SECONDS
        while _now() < until and not self.is_closing:
            time.sleep(0.05)
        self._output += b'{"id": 1, "op": "bye"}\n'
        self._flush()
        with contextlib.suppress(OSError):
            connection.settimeout(STOP_SECONDS)
            while connection.recv(65_536):  # until the server closes the connection
                pass

    def _start_callbacks(self) -> bool:
        """
        Starts pending callback threads. Returns False at the thread limit, and the caller retries later.
        """
        with contextlib.suppress(RuntimeError):
            if self.callbacks:
                _start(*self.callbacks)
                self.callbacks.clear()
        return not self.callbacks

    def _run_calls(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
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
        self._sleep(self.due - _now(), connection, events)
        broken: Optional[OSError] = None
        try:
            while True:
                data = connection.recv(65_536)
                if not data:
                    raise ConnectionResetError("the server closed the connection")
                self._input += data
                self._received_at = _now()
        except _BLOCKED:
            pass
        except OSError as error:
            broken = error
        *lines, self._input = self._input.split(b"\n")
        for line in lines:
            self._on_message(json.loads(line))
        if broken is not None:
            raise broken
        # Run timers last, so that data received during a stall prevents a heartbeat timeout.
        self._run_timers()

    def _on_message(self, message: Message) -> None:
        """Handles a response or push."""
        push, lock = message.get("push"), self._locks.get(message.get("lock", 0))
        if push is None:
            error = None if message["ok"] else _error(message["error"])
            if message["id"] is None and error is not None:
                raise error  # An error without a request id is fatal.
            request = self._requests.pop(message["id"], None)
            if request is not None:
                if self.is_closing and request.op == "acquire":  # The pending `bye` releases the lock.
                    error = _gone("the client was closed")
                request.settle(message, error)
                if request.op == "renew":  # The next renewal may already be due.
                    self.due = 0
        elif push == "ping":
            self.ping()
        elif push == "draining":
            self.is_draining = True
        elif push == "closing":
            self.finish(_gone(message["reason"]), is_expiry=False)  # for example, after a kick
        elif push == "lost" and lock is not None:
            lock._lose(*_loss(message))
        elif push in ("expiring", "yield") and lock is not None:
            lock._call(f"on_{push}")

    def _run_timers(self) -> None:
        """Expires and renews locks, sends heartbeats, and computes the next deadline."""
        now = _now()
        if now < self.due:
            return
        if now >= self.alive_until:
            return self.finish(_gone(self.refusal() or "no response from the server"))
        times = [self.alive_until]
        for lock in list(self._locks.values()):
            lock._check_expiry()
            if lock._loss_text is not None:
                # The server may still consider the lock held, so schedule a release.
                self._lost.append((now + STOP_SECONDS, lock._id))
                lock._lose(lock._loss_text)
                continue
            # Allow one renewal in flight per lock, to avoid adding load to a slow store.
            if self._socket is not None and (lock._renewal is None or lock._renewal.settled.is_open):
                if lock._renew_at <= now:
                    lock._send_renewal()
                times.append(lock._renew_at)
            times.append(lock._deadline())
        while self._lost and self._lost[0][0] <= now:
            self.put(_Request("release", {"lock": self._lost.popleft()[1]}))
        times += [at for at, _ in self._lost]
        if self._socket is not None:
            if now >= self._ping_at and not any(one.op == "ping" for one in self._requests.values()):
                # After a stall no ping is outstanding, so give the server one interval to respond.
                self._received_at = max(self._received_at, now - (MISSED_BEATS_MAX - 1) * self._beat)
            silent_at = self._received_at + MISSED_BEATS_MAX * self._beat
            if now >= silent_at:
                raise ConnectionResetError("no response from the server")
            if now >= self._ping_at:
                self.ping()
            times += [silent_at, self._ping_at]
        self.due = min(time for time in times if time > now)

    def _extend_leases(self, response: Message, sent: float) -> None:
        """Extends the session's leases after a successful ping or hello that was sent at `sent`."""
        self.alive_until = max(self.alive_until, _deadline_of(sent, self._life))
        self.valid_until = max(self.valid_until, _deadline_of(sent, response.get("validFor", self._valid) / 1000))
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
        is_cluster = self.hello.get("guarantee") == "quorum"
        if is_cluster and _now() >= self._received_at + MISSED_BEATS_MAX * self._beat:
            addresses.append(addresses.pop(0))  # Try the server that timed out last.
        attempts: List[_Attempt] = []
        count, next_at, began, slow = 0, 0.0, _now(), 0.0
        try:
            while True:
                self._run_timers()
                until = client._connect_until if cause is None else self.alive_until
                is_pending = any(one.op != "ping" for one in self._requests.values())
                # etcd may have stored a request that the daemon rejected. Only a resume reveals that [P-15].
                is_unsure = is_cluster and not self.is_draining
                is_idle = not (self._locks or self._lost or is_pending or is_unsure)
                if client._is_closed or _now() >= until or (cause is not None and is_idle):
                    self.finish(_gone(str(cause or "no server was reached")))
                if self.end is not None:
                    return
                attempt = next((one for one in attempts if one.is_over), None)
                if attempt is not None:
                    attempts.remove(attempt)
                    try:
                        return self._handshake(attempt, fields)
                    except Exception as error:  # The access key callback can raise anything.
                        # Each hello cancels the previous one, so double the timeout to let a slow cluster
                        # finish.
                        if is_cluster and isinstance(error, TimeoutError) and error is not attempt.error:
                            slow = 2 * attempt.timeout
                        attempt.abandon()
                        # Other daemons may not know the session until its first request is written to etcd.
                        # Giving up before then could leave a lock granted to an abandoned session.
                        is_recorded = bool(self._locks) or not is_pending or _now() >= began + RECORD_SECONDS
                        if self._is_final(attempt.address, error, is_recorded):
                            # Not an expiry: a kick, for example.
                            self.finish(_gone(str(error)), is_expiry=False)
                        next_at = _now() + (0 if count % len(addresses) else _backoff(count // len(addresses) - 1))
                elif _now() < next_at:
                    self._idle_until(min(next_at, until), attempts)
                else:
                    # Divide the remaining time between the servers. A slow attempt continues in parallel.
                    share = (until - _now()) / (len(addresses) + 1)
                    if not self.hello and count == len(addresses) - 1:
                        # Give the last server longer, because it delays the rejection of an invalid access
                        # key.
                        share = max(share, min(HEAD_START_SECONDS, until - _now()))
                    timeout = max(min(share, client._connect_timeout), min(slow, (until - _now()) * 2 / 3))
                    attempt = _Attempt(self, addresses[count % len(addresses)], timeout)
                    count += 1
                    next_at = _now() + _backoff(count // len(addresses))
                    with contextlib.suppress(RuntimeError):  # The process has too many threads.
                        _start(attempt)
                        attempts.append(attempt)
                        if count % len(addresses):  # More servers follow. Double the head start in each round.
                            head_start = HEAD_START_SECONDS * 2 ** (count // len(addresses))
                            attempt.head_start = min(attempt.timeout, head_start)
                        next_at = max(next_at, _now() + attempt.head_start)
        finally:
            for attempt in attempts:
                attempt.abandon()

    def refusal(self) -> Optional[str]:
        """
        Describes why resuming failed, or returns None if the servers were just unreachable. Thread-safe.
        """
        failures = list(self.failures.items())
        informative = [one for one in failures if isinstance(one[1], LockError)] or [
            one for one in failures if not isinstance(one[1], (ConnectionError, TimeoutError, socket.timeout))
        ]
        return next((f"{server.geturl()}: {error}" for server, error in reversed(informative)), None)

    def _is_final(self, address: SplitResult, error: Exception, is_recorded: bool) -> bool:
        """Records a connection error and returns whether to stop retrying."""
        # Keep a server's rejection, which is more informative than a later timeout.
        if isinstance(error, LockError) or not isinstance(self.failures.get(address), LockError):
            self.failures[address] = error
        if self.hello:
            return self._is_gone(address, error, is_recorded)
        # A client that has connected before keeps retrying, because its key may be mid-rotation or a proxy
        # may be responding. Only UNSUPPORTED from the server itself is then final; errors from `_dial` have a
        # cause.
        is_new = self._client._retryable != (Exception,)
        failures = [one for one in self.failures.values() if is_new or one.__cause__ is None]
        permanent = _PERMANENT_ERRORS if is_new else {"UNSUPPORTED"}
        codes = [getattr(one, "code", type(one)) for one in failures]
        is_everywhere = len(codes) == len(set(self._client._servers))
        return not isinstance(error, self._client._retryable) or (is_everywhere and permanent.issuperset(codes))

    def _is_gone(self, address: SplitResult, error: Exception, is_recorded: bool) -> bool:
        """Returns whether a failed resume proves that the session has ended [P-15]."""
        code = getattr(error, "code", "")
        if code == "STORE_UNAVAILABLE":
            self._candidates.add(address)
        if code != "SESSION_GONE":
            return False
        self._pending_resumes.discard(address)
        self._candidates.discard(address)
        if self.hello["guarantee"] == "quorum":
            return address == self._address or is_recorded
        if address != self._address:
            return False
        # Another daemon on the directory may have taken over the session. It may also have been kicked before
        # a restart, so from now on stop waiting for unresponsive servers.
        candidates, self._candidates, self._is_gone_at_home = self._candidates, set(), True
        return not (candidates and getattr(error, "_session_unknown", False))

    def _handshake(self, attempt: _Attempt, fields: Message) -> None:
        """Performs the hello handshake on a new connection."""
        # The handshake blocks other attempts. A resume still gets the full timeout, because only the daemon
        # that owns the session can give a definite response.
        connection, until = attempt.connection, _now() + (attempt.timeout if self.hello else attempt.head_start)
        if connection is None:
            raise attempt.error or OSError("no connection")
        self._last_id += 1
        hello = _Request("hello", {"version": 1, **_fields(access_key=attempt.key), **fields})
        hello.id, sent, data = self._last_id, _now(), b""
        if self.hello:
            self._pending_resumes.add(attempt.address)
            if not self._is_gone_at_home:
                self._candidates.add(attempt.address)
        connection.sendall(hello.frame())
        while b"\n" not in data:
            try:
                more = connection.recv(65_536)
                if not more:
                    raise ConnectionResetError("the server closed the connection")
                data += more
            except _BLOCKED:
                if self.end is not None or _now() >= until:
                    raise self.end or TimeoutError("response timed out")
                self._sleep(min(self.due, until) - _now(), connection, selectors.EVENT_READ)
                self._run_timers()
        line, _, self._input = data.partition(b"\n")
        try:
            response = json.loads(line)
            refusal = None if response["ok"] else _error(response["error"])
        except (ValueError, KeyError, TypeError):
            raise ValueError("the server does not speak this protocol") from None
        if refusal:
            raise refusal
        # Prefer a server whose store is available [P-106]. From the second round on, accept any server.
        needs_store = not self.hello and len(self._client._servers) > 1 and attempt.address not in self.failures
        if needs_store and response.get("storeAway"):
            connection.sendall(b'{"id": 1, "op": "bye"}\n')
            raise LockError("the server's store is unavailable", "STORE_UNAVAILABLE")
        self._socket, self._address = connection, attempt.address
        self._opened = self._received_at = _now()
        self.failures.clear()
        self._pending_resumes.discard(attempt.address)
        self._candidates, self._is_gone_at_home = set(self._pending_resumes), False
        self._on_hello(response, sent)
        if not self.hello:
            self.hello = response
            # Rotate the list, so that a new session starts with the next server.
            servers = self._client._servers
            index = servers.index(self._address) + 1
            self._client._servers = servers[index:] + servers[:index]
            self.opened.open()

    def _idle_until(self, until: float, attempts: List[_Attempt]) -> None:
        """Runs queued calls and timers while disconnected, until `until` or until an attempt finishes."""
        while self.end is None and _now() < until and not any(one.is_over for one in attempts):
            self._sleep(min(self.due, until) - _now())
            self._run_timers()

    def _on_hello(self, response: Message, sent: float) -> None:
        """Applies a hello response: sets up heartbeats, resends pending requests and reconciles locks."""
        grace, beat = response.get("grace", 0) / 1000, response["heartbeatMs"] / 1000 or math.inf
        self._life = grace or MISSED_BEATS_MAX * beat
        # Detect a dead connection early enough to resume within the grace period.
        self._beat = min(beat, grace / MISSED_BEATS_MAX**2 or beat, response.get("validFor", math.inf) / 3000)
        self._ping_at = sent + self._beat
        if self.valid_until == -math.inf:
            # If the first hello has `validFor`, a later response without it guarantees nothing.
            self._valid = 0.0 if "validFor" in response else math.inf
        self._extend_leases(response, sent)
        waiting = set(response.get("waiting", []))
        # Do not resend a request that could overwrite the effect of a later request [P-42].
        changes = [one for one in self._requests.values() if "lock" in one.fields]
        changes = [one for one in changes if one.fields.keys() & {"mode", "ttl", "value"}]
        last = {(one.op, one.fields["lock"]): one for one in changes}
        for one in changes:
            # A later convert also supersedes a set: another client may have written between two conversions.
            later = [last.get((op, one.fields["lock"]), one) for op in (one.op, one.op.replace("set", "convert"))]
            if one.id not in waiting and any(other.id > one.id for other in later):
                del self._requests[one.id]
                one.settle({}, LockError(f"The {one.op} was superseded by a later request.", "CANCELLED"))
        alive = {lock["lock"] for lock in response.get("locks", [])} | waiting
        cancelled = {one.fields["request"] for one in self._requests.values() if one.op == "cancel"}
        for one in list(self._requests.values()):
            one.was_written = True
            # Do not resend a cancelled acquire: it could be granted, and a minimum hold would outlast the
            # cancel.
            if one.op == "acquire" and one.id in cancelled and one.id not in alive:
                del self._requests[one.id]
        # Resending with the same id is idempotent [P-25, P-30, P-42]. Skip requests that are still waiting: a
        # rejection may be in flight, and a resent convert would then start a second conversion.
        again = [request.resend_frame() for request in self._requests.values() if request.id not in waiting]
        self._output = bytearray()
        lost = {loss["lock"]: _loss(loss) for loss in response.get("lost", [])}
        for lock_id in alive - (self._locks.keys() - lost.keys()) - self._requests.keys():
            # Cancel what was abandoned while disconnected, or it would block a retry for the same name.
            self.put(_Request("cancel", {"request": lock_id}))
        self._output += b"".join(again)
        for lock_id, known in self._locks.copy().items():
            if lock_id in lost or lock_id not in alive:
                known._lose(*lost.get(lock_id, ("it ended while the client was disconnected", True, None)))
        converting = {one.fields["lock"] for one in self._requests.values() if one.op == "convert"}
        for held in response.get("locks", []):
            lock = self._locks.get(held["lock"])
            if lock is None:
                continue
            if held["lock"] in converting or lock.mode == held["mode"]:
                # A conversion may have succeeded without its response arriving, and the resend may be
                # rejected.
                lock.mode, lock.tokens[lock.name] = held["mode"], held["token"]
            else:
                # The daemon acknowledged a conversion that never reached its store, so repeat it.
                self.put(_Request("convert", {"lock": held["lock"], "mode": lock.mode}))

    def _reconnect(self, error: Exception) -> None:
        """Handles a disconnect: resumes within the grace period, or ends the session."""
        assert self._socket is not None
        self._socket.close()
        self._socket = None
        if "secret" not in self.hello:
            # Other clients may already hold the locks, including those with a release in flight.
            return self.finish(_gone(str(error)), is_expiry=False)
        if _now() - self._opened < RESUME_SECONDS_MAX:
            # Back off, so that a server that drops every connection is not flooded.
            self._idle_until(_now() + _backoff(0), [])
        self.due = 0
        self._connect({"resume": {"session": self.hello["session"], "secret": self.hello["secret"]}}, error)

    def _sleep(self, seconds: float, connection: Optional[socket.socket] = None, events: int = 0) -> None:
        """Waits for a wake-up, socket readiness or the timeout, then runs queued calls."""
        self._start_callbacks()
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            selector.register(self._wake_reader, selectors.EVENT_READ)
            if connection is not None:
                selector.register(connection, events)
            selector.select(min(max(seconds, 0), SLICE_SECONDS))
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

    def __init__(self, session: _Session, address: SplitResult, timeout: float) -> None:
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
            self.connection = _dial(self.address, self.timeout, client._tls)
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


def _may_wait() -> bool:
    """
    Returns False in an I/O thread, where waiting for a response would deadlock. Application code can run
    there if garbage collection finalizes an object that releases a lock.
    """
    return threading.get_ident() not in _io_threads


def _exit_daemon_thread() -> None:
    """
    Exits a daemon thread during interpreter shutdown, where it would otherwise print an error or report a
    spurious loss. Skips greenlets, because SystemExit would propagate to the main greenlet.
    """
    if _is_exiting:
        thread = threading.current_thread()
        is_greenlet = not isinstance(thread, threading.Thread) or isinstance(thread, threading._DummyThread)
        if thread.daemon and not is_greenlet:
            sys.exit()


def _start(*threads: threading.Thread) -> None:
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


def _now() -> float:
    """Returns monotonic seconds including system suspend, which time.monotonic() omits on Linux and macOS."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _deadline_of(since: float, life: float, left: Optional[float] = None) -> float:
    """
    Returns the local deadline of a lease. The safety margin is 2% of the time `left` for clock drift, plus 3%
    of the full duration (at most 1 s) for the holder to stop.
    """
    return since + (life if left is None else left) * 0.98 - min(life * 0.03, 1.0)


def _backoff(attempt: int) -> float:
    return min(RESUME_SECONDS_MAX, 0.1 * 2.0 ** min(attempt, 30)) * random.uniform(0.5, 1)


def _error(body: Message) -> LockError:
    return _CLASSES.get(body["code"], LockError)(**body)


def _is_interrupt(error: LockError) -> bool:
    """
    Returns whether `error` was raised by a signal handler (through `lock.check()`, for example) rather than
    by the interrupted call. Only such errors have application frames in their traceback.
    """
    modules = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)}
    return not modules <= {__name__, "contextlib"}


@contextlib.contextmanager
def _ignoring(*refusals: Type[LockError]) -> Iterator[None]:
    """Suppresses the given error classes, unless a signal handler raised the error."""
    try:
        yield
    except refusals as error:
        if _is_interrupt(error):
            raise


def _sentence(message: str) -> str:
    """Adds a final period, unless the message ends with an embedded message that already has one."""
    return message if message.endswith((".", "?", "!")) else f"{message}."


def _gone(why: str, code: str = "SESSION_GONE") -> ServerGone:
    return ServerGone(_sentence(f"Session ended: {why}"), code, detail=why)


def _loss(push: Message) -> Tuple[str, bool, Optional[str]]:
    """Returns the description of a loss, whether it was an expiry, and the reason code."""
    reason = str(push["reason"])
    return f"{reason}: {push['why']}" if "why" in push else reason, reason in ("expired", "max-hold"), reason


def _release_quietly(taken: List[Lock]) -> None:
    """
    Releases locks while an exception propagates, without masking it or blocking for long. If the server is
    unreachable, the release is sent on reconnect.
    """
    for lock in taken:
        with contextlib.suppress(LockError):
            lock._release(lock._session.cleanup_timeout())


def _reader(read: Callable[[str], Any], path: str) -> Callable[[], Any]:
    """
    Returns a function that rereads a file, to pick up rotated keys and certificates. It falls back to the
    last contents for a pipe, or for a file that is no longer readable.
    """
    path, last = os.path.abspath(path), None

    def again() -> Any:
        nonlocal last
        try:
            if last is None or os.path.isfile(path):
                last = read(path)
        except OSError:
            if last is None:
                raise
        return last

    # Read once now, so that concurrent connection attempts do not race on a pipe. They report any error.
    with contextlib.suppress(OSError, ValueError):
        again()
    return again


def _tls_context(ca_file: str) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except (FileNotFoundError, PermissionError) as error:
        error.filename = ca_file
        raise
    # Python 3.13 requires extensions that a CA from a plain `openssl req -x509` lacks.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _dial(address: SplitResult, timeout: float, tls: Callable[[], ssl.SSLContext]) -> socket.socket:
    context = tls() if address.scheme == "distrilocks" else None
    addresses = socket.getaddrinfo(address.hostname, address.port or PORT, 0, socket.SOCK_STREAM)
    until = _now() + timeout
    for index, (family, kind, protocol, _, sockaddr) in enumerate(addresses):
        try:
            connection = socket.socket(family, kind, protocol)
            try:
                if context is not None:
                    connection = context.wrap_socket(connection, server_hostname=address.hostname)
                _connections.add(connection)
                # Divide the remaining time between the IP addresses.
                connection.settimeout(max(until - _now(), 0.001) / (len(addresses) - index))
                connection.connect(sockaddr)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return connection
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            failure: Exception = error
            if getattr(error, "reason", None) in ("TLSV1_ALERT_PROTOCOL_VERSION", "WRONG_VERSION_NUMBER"):
                why = "TLS is disabled or incompatible on the server; use distrilock:// for plain TCP"
                failure = LockError(why, "UNSUPPORTED")
                failure.__cause__ = error
    raise failure


def _address(text: str) -> SplitResult:
    address = urlsplit(text.strip())
    is_valid = address.hostname and address.port != 0 and address.path in ("", "/")
    if address.scheme not in ("distrilock", "distrilocks") or not is_valid:
        raise ValueError(f"Invalid server address {text!r}. Use distrilock://host:{PORT} or distrilocks://host.")
    return address


def _settings() -> Dict[str, str]:
    """
    Reads the environment and the settings file. Ignores the file if the environment sets the server, so that
    the file's access key is never sent to a different server.
    """
    names = ("DISTRILOCK_SERVER", "DISTRILOCK_ACCESS_KEY_FILE", "DISTRILOCK_CA_FILE")
    found = {name: os.environ[name] for name in names if os.environ.get(name)}
    paths = (os.path.expanduser("~/.config/distrilock/client.env"), "/etc/distrilock/client.env")
    path = next(filter(os.path.exists, paths), None)
    if "DISTRILOCK_SERVER" in found or path is None:
        return found
    written = {}
    for number, line in enumerate(_read(path).split("\n"), 1):
        if re.match(r"\s*(?:#|$)", line):
            continue
        setting = re.fullmatch(r"(\w+)=([^\s\"']+)\s*", line)
        if setting is None or setting[1] not in names:
            # Do not quote the line, because it may contain a secret.
            expected = " or ".join(f"{name}=…" for name in names)
            raise ValueError(f"Invalid setting in {path}, line {number}: expected {expected}, without quotes.")
        written[setting[1]] = setting[2]
    return {**written, **found}


def _display_name(ask: Callable[[], str]) -> Optional[str]:
    """Returns a default user or host name, or None if it is unavailable or the server would reject it."""
    try:
        text = ask()
    except (ImportError, KeyError, OSError):  # In a container, the user id may have no name.
        return None
    return text if text.isprintable() and len(text) <= 64 else None


def _read(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()


_is_exiting = False
# Thread or greenlet ids. Not a thread-local, because gevent may patch `threading` after this import.
_io_threads: Set[int] = set()
_clients: weakref.WeakSet[Client] = weakref.WeakSet()
_connections: weakref.WeakSet[socket.socket] = weakref.WeakSet()  # includes sockets that are still connecting
_disowned: list[socket.socket] = []  # sockets inherited from the parent process


def _close(clients: List[Client]) -> None:
    """Closes clients concurrently, so that timeouts from unresponsive servers do not add up."""
    for client in clients:
        client._is_closed = True
    sessions = [session for client in clients for session in list(client._sessions)]
    try:
        for session in sessions:
            session.send_bye()
    finally:
        for session in sessions:
            session.close()


def _close_all() -> None:
    global _is_exiting
    _is_exiting = True
    _close(list(_clients))


def _disown_all() -> None:
    # Finalizers that run during this function must not wait for a response.
    _io_threads.add(threading.get_ident())
    for client in list(_clients):
        client._opening = threading.RLock()
        for session in list(client._sessions):
            session.disown()
    _io_threads.clear()
    # Close the inherited sockets but keep their descriptor numbers in use, because gevent may be polling
    # them.
    with socket.socket() as other:
        for connection in list(_connections):
            if connection.fileno() >= 0:
                os.dup2(other.fileno(), connection.fileno(), inheritable=False)
    # The child may reuse these descriptor numbers, so later forks and garbage collection must not touch them.
    _disowned.extend(_connections)
    _connections.clear()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
