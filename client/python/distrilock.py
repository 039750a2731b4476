"""
Distributed locks that tell you when they are lost: a client for distrilock.

    with distrilock.connect("distrilock://127.0.0.1:13123", name="billing-1", grace=10) as client:
        with client.lock("invoice/42", wait=30, reason="rebill") as lock:
            db.execute(sql, lock.token)  # the database refuses older tokens

Design. A `Client` has a session at one of its servers, and opens the next one when a request finds that the
last one has ended. A session has one thread, which alone reads and writes the socket, sends signs of life,
renews locks and tells their loss. Callers queue a request, wake the thread, and wait for the answer; when an
exception such as KeyboardInterrupt ends that wait, the request is cancelled at the server. Each lock has an
end by the clock of this host, counted from when the request that gave it that life was sent, less a margin:
so it is lost here before the server may give it away, whatever is heard from there. With a `grace` the
session goes on over another connection, which is opened in a thread of its own. What was lost is never
acquired again in silence.

All times are in seconds. [P-18] is a rule of docs/internals/protocol.md.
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
ANSWER_SECONDS = 2.0  # how long after its end the answer to a wait may come
RESUME_SECONDS_MAX = 1.0  # longest pause between two attempts to connect
SLICE_SECONDS = 2.0  # how often the thread reads the clock: its timers stand still while the machine sleeps
BESIDE_SECONDS = 1.0  # after that long a silence of a server the next one is tried, too
STOP_SECONDS = 1.0  # how long a holder that has lost its lock here has to stop before others get it
RECORD_SECONDS = 5.0  # how long a daemon of a cluster tries to record a request before it refuses that
INSIST_SECONDS = 30.0  # how long `Lock._insist` tries while the server's store does not answer
TTL_MS_MIN = 100  # a shorter one is refused
SILENT_BEATS_MAX = 3  # a server is given up after a silence of that many heartbeats [P-17]

Message = Dict[str, Any]
Names = Union[str, Iterable[str]]
# Takes a good answer, and when its request was sent.
Done = Callable[[Message, float], None]


class LockError(Exception):
    """A request was refused: look at the class or at `code` (docs/internals/protocol.md, section 6)."""

    def __init__(self, message: str, code: str = "INTERNAL", **details: Any) -> None:
        super().__init__(message)
        self.code = code
        self.blocked_by: List[Message] = details.get("blockedBy", [])  # who stands in the way, holders first
        self.cycle: List[Message] = details.get("cycle", [])  # DEADLOCK: who waits for whom
        self.done: Message = details.get("done", {})  # DONE: when (`at`), and `by` whom


class LockTimeout(LockError, TimeoutError):
    """`wait` ran out; `blocked_by` says because of whom."""


class LockBusy(LockError):
    """Somebody else has the lock, and `wait` was 0."""


class LockDone(LockError):
    """The work was done within `every`."""


class LockDenied(LockError, PermissionError):
    """The access key has no right for that, or is none."""


class LockLost(LockError):
    """The lock ended before its holder released it: somebody else may hold it now."""


class ServerGone(LockError, ConnectionError):
    """No server could be reached, or the session has ended, and its locks with it."""


_BLOCKED = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CLASSES = {
    "TIMEOUT": LockTimeout, "BUSY": LockBusy, "DONE": LockDone, "NOT_HELD": LockLost, "DENIED": LockDenied,
    "UNAUTHENTICATED": LockDenied, "SESSION_GONE": ServerGone, "UNREACHABLE": ServerGone,
}
_SESSION_UNKNOWN = "Cannot resume the session: this daemon does not know it"
# What will be so again, however often it is tried.
_LASTING = {
    "UNSUPPORTED", "UNAUTHENTICATED", "DENIED", "BAD_REQUEST",
    ssl.SSLCertVerificationError, FileNotFoundError,
}


class AcquireOptions(TypedDict, total=False):
    """
    How to ask for a lock. Any other option goes to the server as it is, `max_hold` as `maxHold`: a new field
    of the protocol needs a line here for type checkers only, and a word in `_SECONDS` if it is a time.
    """

    wait: Optional[float]  # 0: try once; None, the default: wait for ever
    slots: int  # lets so many hold the name at once, each in a slot of its own: `lock.slot`
    take: int  # takes so many slots, all or none; 1 unless given
    any: int  # takes so many of the names, whichever are free first
    mode: str  # "exclusive" (default), "shared", "update", or one of NL CR CW PR PW EX
    reason: Optional[str]  # tells people who wait why the lock is held
    labels: Optional[Dict[str, str]]
    owner: Optional[str]  # names a flow of control, which is refused rather than deadlocked
    ttl: Optional[float]  # ends the lock when it was not renewed for that long; the client renews it
    max_hold: Optional[float]  # ends the lock after that time, renewed or not
    at_least: Optional[float]  # keeps the names taken for that long, also after a release
    every: Optional[float]  # refuses with LockDone when the work was done within that time
    on_lost: Optional[Callable[[Lock], object]]  # each call of a callback has a thread
    on_expiring: Optional[Callable[[Lock], object]]  # a third of `ttl` or `max_hold` is left
    on_yield: Optional[Callable[[Lock], object]]  # somebody began to wait for the lock


_SECONDS = {"wait", "ttl", "max_hold", "at_least", "every", "grace"}
_CALLBACKS = ("on_lost", "on_expiring", "on_yield")


def _fields(**options: Any) -> Message:
    """Returns options as fields of a request: named as in the protocol, times in milliseconds."""
    fields = {}
    for option, value in options.items():
        first, *others = option.split("_")
        if first == "on" and option not in _CALLBACKS:
            raise TypeError(f"Cannot use {option}: want one of {', '.join(_CALLBACKS)}")
        # The server refuses other unknown ones. It would take `maxHold`, in milliseconds.
        if option in ("id", "op") or not option.islower():
            raise TypeError(f"Cannot use {option}: there is no such option")
        if value is not None and first == "on" and (not callable(value) or _is_lazy(value)):
            raise TypeError(f"Cannot use {option}={value!r}: want a plain function, for a thread to call")
        if value is not None and first != "on":
            value = round(_seconds(option, value) * 1000) if option in _SECONDS else value
            fields[first + "".join(map(str.title, others))] = value
    return fields


def _seconds(option: str, value: Any) -> float:
    """Checks a time that a caller has given."""
    try:
        is_time = value is not True and math.isfinite(value) and 0 <= value < 1e9
    except TypeError:
        is_time = False
    if not is_time:
        raise ValueError(f"Cannot use {option}={value!r}: want a number of seconds")
    return float(value)


class Client:
    """
    Connects to the first of the servers that answers: `distrilock://host:13123`, or with TLS
    `distrilocks://host`; several are separated by commas. Any number of threads may share a client. After a
    fork the child has a session of its own.

    Without `servers`, these, the access key and the authorities to trust are those of the command line:
    DISTRILOCK_SERVER, DISTRILOCK_ACCESS_KEY_FILE, DISTRILOCK_CA_FILE, or a settings file (docs/reference/cli.md).

    - `name` and `host` tell people who wait for a lock who holds it. Default: the user and this host.
    - `access_key` is a text, or a function that is called before each connection, in another thread.
    - `grace` is how long locks and places in queues outlive a broken connection. A server may give less, with
      a warning.
    - `connect_timeout` is how long servers are tried, now and whenever a request finds no session. A request
      with `wait=0` waits 2 s for that. While a session with a grace has no connection, `who` and `ask` give
      up after `connect_timeout`, too; locks wait for it, if it holds or waits for any.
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
            raise ValueError("Cannot use servers=[]: want one at least")
        self._name = _shown(getpass.getuser) if name is None else name
        self._host = _shown(socket.gethostname) if host is None else host
        self._grace = None if grace is None else _seconds("grace", grace)
        self._access_key = access_key
        self._tls = _reader(_trusting, ca_file) if ca_file else ssl.create_default_context
        self._connect_timeout = _seconds("connect_timeout", connect_timeout)
        self._is_closed = False
        self._sessions: Set[_Session] = set()
        self._opening = threading.RLock()
        _clients.add(self)
        # What else goes wrong at first, as in the function for the access key, is for the caller to mend.
        self._passing: Tuple[Type[Exception], ...] = (OSError, LockError, ValueError)
        try:
            given = self._session().hello.get("grace", 0)
            if self._grace is not None and given < round(self._grace * 1000):
                told = f"the server gives a grace of {given / 1000:g} seconds, not of {self._grace:g} seconds"
                warnings.warn(told, stacklevel=2)
        except BaseException:
            self.close()
            raise
        self._passing = (Exception,)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends all locks and waits. Idempotent."""
        _close([self])

    def lock(self, names: Names, **options: Unpack[AcquireOptions]) -> ContextManager[Lock]:
        """
        Holds a lock for the time of a `with` block: of one name, or of several, all or none.

        Raises LockTimeout when `wait` ran out, another LockError when the lock is refused, and LockLost at
        the end of the block when the lock was lost before it. An exception of the block is never hidden.
        As a decorator it raises TypeError for an `async def`, a generator, and a function that returns an
        awaitable or a generator: they run after the release.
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
            _give_back(taken)
            raise

    def once(self, name: str, work: Callable[[Lock], object], **options: Unpack[AcquireOptions]) -> bool:
        """
        Calls `work(lock)` under a lock, if that is due: once in `every` seconds, wherever it runs. Returns
        False when it was done within that time. When it raises, it is left to the next one who asks.
        """
        if options.get("every") is None:
            raise TypeError("once() wants every=…")
        with contextlib.ExitStack() as stack:
            try:
                # Not by `lock`: the errors of an override would pass for interrupts.
                lock = stack.enter_context(_Block(self._hold, (name,), options))
            except LockDone as error:
                if _is_interrupt(error):
                    raise
                return False
            _finished("once", work(lock))
            lock.set_done()
        return True

    def acquire(self, names: Names, **options: Unpack[AcquireOptions]) -> Lock:
        """Returns a lock that is held until it is released, for code that a `with` block does not fit."""
        taken: List[Lock] = []
        try:
            return self._acquire(names, taken, **options)
        except BaseException:
            _give_back(taken)
            raise

    def who(self, name: str) -> Message:
        """
        Tells who holds the name (`held`) and who waits for it (`waiting`). What is held at another daemon of a
        directory is in `outside`: its mode, or None; `outsideHolder` says by whom.
        """
        return self.ask("who", name=name)

    def ask(self, op: str, **fields: Any) -> Message:
        """
        Sends a request of the protocol: `client.ask("break", name="a", token=7, reason="is gone")`. Raises
        ValueError for one that changes the client's locks: they would not know of it.
        """
        if op in ("releaseAll", "release", "cancel", "convert", "renew"):
            raise ValueError(f"Cannot ask for {op}: use the methods of a lock, or close()")
        # A daemon that drains gives no new session, but answers one that has locks.
        holding = next((one for one in list(self._sessions) if one.end is None and one._locks), None)
        session = holding if holding is not None and self._current() is None else self._session()
        return session.ask(op, fields, away=max(self._connect_timeout, 0.1))

    def _acquire(self, names: Names, taken: List[Lock], **options: Any) -> Lock:
        """Adds each grant to `taken` when it comes, so that an interrupt at any moment leaves none behind."""
        wait: Optional[float] = options.pop("wait", None)
        wait = None if wait is None else _seconds("wait", wait)
        until = math.inf if wait is None else _now() + wait
        if isinstance(names, (bytes, int)):
            raise TypeError(f"Cannot use a name of type {type(names).__name__}: want a str")
        fields = _fields(**options, **({"name": names} if isinstance(names, str) else {"names": list(names)}))
        # The thread of the session calculates with them: what is no number has to fail here.
        options.update({name: float(options[name]) for name in ("ttl", "max_hold") if options.get(name)})
        due = _now()
        if options.get("on_yield"):
            fields["yield"] = True
        has_moved, failures = False, 0
        gives_up = due + ANSWER_SECONDS if wait == 0 else until
        while True:
            try:
                session = self._session(gives_up)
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
                # A wait goes on that an outage has ended: the store may be away for longer than its session lived.
                if has_moved and error.code == "STORE_UNAVAILABLE" and not taken and _now() < until:
                    time.sleep(max(0, min(_backoff(failures), until - _now())))
                    failures += 1
                    continue
                # Decided by the end of its session, or of its server: the next one is asked. Or it ended while
                # there was no connection, and nobody was told how [P-25].
                session.is_draining |= error.code == "DRAINING"
                is_unknown = error.code == "NOT_HELD" and not taken
                # A grant ends with its session, too, if this program stood still meanwhile.
                is_past = session.end is not None or _now() >= session.alive_until
                is_unconfirmed = bool(taken) and error.code == "STORE_UNAVAILABLE"
                is_over = is_past and (is_unconfirmed or isinstance(error, (ServerGone, LockLost)))
                if self._is_closed or not (session.is_draining or is_over or is_unknown):
                    raise
                if is_over and not has_moved and _now() > until + ANSWER_SECONDS:
                    gives_up = _now() + ANSWER_SECONDS  # This program stood still: it gets a last try.
                if _now() >= gives_up:
                    raise LockTimeout(str(error), "TIMEOUT") from error
                if is_over:
                    taken.clear()
                has_moved |= not is_unknown
            # All clients of a server that went away would come at once.
            time.sleep(_backoff(0))

    def _current(self) -> Optional[_Session]:
        """Returns the session for new requests. Those that drain live on for their locks."""
        for session in list(self._sessions):
            if session.end is None and not session.is_draining:
                return session
            if session.end is not None and not session._thread.is_alive():
                self._sessions.discard(session)
        return None

    def _session(self, until: float = math.inf) -> _Session:
        """
        Returns the session for new requests, and opens one if there is none. That goes on when the time of
        the caller is over: the next one finds it.
        """
        if self._is_closed:
            _end_daemon()
            raise _gone("the client was closed")
        self._connect_until = _now() + max(self._connect_timeout, 0.1)
        with self._opening:
            session = self._current() or _Session(self)
        if session.opened.wait(max(min(until, self._connect_until) - _now(), 0.1)) and session.hello:
            return session
        if self._is_closed:
            raise _gone("the client was closed")
        failures = [session.failures.get(one, TimeoutError("no answer in time")) for one in self._servers]
        for last in failures:
            if not isinstance(last, self._passing):
                raise last
        told = "; ".join(f"{server.geturl()}: {error}" for server, error in zip(self._servers, failures))
        # What one has refused says more than that others are away.
        cause = next((one for one in failures if isinstance(one, LockError)), last)
        code = cause.code if isinstance(cause, LockError) else "UNREACHABLE"
        raise _CLASSES.get(code, ServerGone)(f"Cannot connect to {told}", code) from cause


connect = Client


def lock(names: Names, **options: Unpack[AcquireOptions]) -> ContextManager[Lock]:
    """
    Holds a lock for the time of a `with` block, over a connection made for it, with a grace of 30 s. Its
    `wait` begins when it has connected. See `Client.lock`.
    """

    def hold() -> Iterator[Lock]:
        with connect(grace=30) as client, client.lock(names, **options) as held:
            yield held

    return _Block(hold, (), {})


class _Block(contextlib._GeneratorContextManager):  # type: ignore[type-arg]
    """What `contextlib.contextmanager` makes, but as a decorator it refuses work that begins after the call."""

    def __enter__(self) -> Any:
        if not hasattr(self, "args"):
            raise RuntimeError("Cannot enter a block twice: call lock() for each")
        return super().__enter__()

    def __call__(self, work: Any) -> Any:
        if _is_lazy(work):
            raise TypeError("lock() wants a function that has done the work when it returns")

        # Another decorator may hide what it is.
        @functools.wraps(work)
        def checked(*args: Any, **keywords: Any) -> Any:
            return _finished("lock", work(*args, **keywords))

        return super().__call__(checked)


def _is_lazy(function: object) -> bool:
    """Whether a call of a function does not run its body."""
    tests = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    try:
        return any(test(each) for test in tests for each in (function, type(function).__call__))
    except TypeError:  # a mock that passes for a function
        return False


def _finished(caller: str, result: Any) -> Any:
    """Returns the result of work, or raises TypeError when it is work that is yet to be done."""
    if inspect.iscoroutine(result):
        result.close()
    is_block = isinstance(result, contextlib._GeneratorContextManagerBase)
    if is_block or inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"{caller}() wants a function that has done the work when it returns")
    return result


class Lock:
    """
    A lock that is held. What it guards should refuse tokens lower than `token`. `lost` is a threading.Event,
    set a margin before the server may give the lock to somebody else.
    """

    def __init__(self, session: _Session, options: Message, grant: Message, sent: float) -> None:
        every = grant.get("all", [grant])
        self.name: str = grant["name"]
        self.tokens: Dict[str, int] = {}
        for one in every:  # several slots have one name
            self.tokens.setdefault(one["name"], one["token"])
        self.slot: Optional[int] = grant.get("slot")  # its number, from 0; of several, the first
        self.slots: Dict[int, int] = {one["slot"]: one["token"] for one in every if "slot" in one}
        # What holders left there: `text`, and `valid`, false when the last one ended without a release.
        self.values: Dict[str, Message] = {one["name"]: one["value"] for one in every if "value" in one}
        self.mode: str = grant["mode"]
        self.lost = _Lost(self)
        self._id: int = grant["lock"]
        self._session = session
        self._options = options
        self._why: Optional[str] = None  # it was lost
        self._is_releasing = self._is_released = False
        self._is_wanted = self._is_handed_over = False
        self._ttl: float = options.get("ttl") or math.inf
        self._max_hold: float = options.get("max_hold") or math.inf
        # After a wait it is unknown how long the grant was on its way: a renewal will tell what is left.
        self._is_late = _now() - sent > min(self._ttl / 3, self._max_hold / 100)
        self._until = _end_of(_now() if self._is_late else sent, min(self._ttl, self._max_hold))
        self._renew_at = sent + self._ttl / 3
        self._last_change = 0
        self._renewal: Optional[_Request] = None  # the last one
        # The program may have stood still since the server last vouched for the session [P-18].
        self._proof = session.ping() if _now() >= session.valid_until else None
        session.keep(self._id, self)

    def __repr__(self) -> str:
        return f"<distrilock.Lock {self.name} {self.mode} token={self.token} held={self.held}>"

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        """Ends the block as `Client.lock` does."""
        if failure is not None:
            _give_back([self])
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
            raise LockLost(f"Cannot go on with {self.name}: {self._why or 'it was released'}", "NOT_HELD")

    def release(self) -> bool:
        """
        Gives the lock back; it counts as not held from now on. Returns False, and raises nothing, when it was
        lost before. May be called again, also after it failed.
        """
        self._give_back()
        return self._why is None

    def _give_back(self, timeout: float = -1) -> None:
        if not self._is_released and not self.lost.is_set():
            # For good: somebody else may have it before the answer comes, and even when that is an error.
            self._is_releasing = True
            try:
                # When it is gone, that is what was wanted. Whether it was lost before is told by a push.
                with _ignoring(LockLost, ServerGone):
                    request = _Request("release", {"lock": self._id}, self._released)
                    self._session.send(request)
                    if _may_wait():
                        request.result(timeout)
                self._released()
            finally:
                self._session.keep(self._id, None)

    def _released(self, *_: object) -> None:
        self._is_releasing = self._is_released = True
        self._session.keep(self._id, None)

    def convert(self, mode: str, wait: Optional[float] = None) -> None:
        """
        Changes the mode without letting the lock go. When it fails, the old mode is held as before. Only when
        nothing was heard of the server may the change still come: `mode` and `token` follow it. So after a
        conversion to a weaker mode, count on that one only. One upward reads `values` again.
        """

        def done(answer: Message, _sent: float) -> None:
            self.mode, self.tokens[self.name] = answer["mode"], answer["token"]
            self.values = {self.name: answer["value"]} if "value" in answer else {}

        self.check()
        wait = None if wait is None else _seconds("wait", wait)
        self._ask("convert", {"lock": self._id, "mode": mode}, wait, done)
        if self.lost.is_set():  # The answer may be older than a stall of this program.
            self.check()

    def renew(self, ttl: Optional[float] = None) -> None:
        """Renews the lock for `ttl`, by default that of before. The client does so by itself."""
        self.check()
        self._heed(self._ask_to_renew(ttl).result)

    def set_value(self, text: str) -> None:
        """Leaves a text of at most 1,024 bytes for later holders, who find it in `values`."""
        self.check()
        self._ask("set", {"lock": self._id, "value": text})

    def set_done(self) -> None:
        """
        Notes that the work of the lock, acquired with `every`, is done now. Tries again for half a minute
        while the store of the server does not answer: the work would be done again.
        """
        self.check()
        try:
            self._insist(lambda: self._ask("set", {"lock": self._id, "done": True}))
        except LockError:
            self.check()
            raise

    def _insist(self, ask: Callable[[], None], until: float = math.inf) -> None:
        """Asks again while the store does not answer, and the lock is held. Raises the last refusal."""
        until = min(until, _now() + INSIST_SECONDS)
        while True:
            try:
                return ask()
            except LockError as error:
                if error.code != "STORE_UNAVAILABLE" or _now() >= until or _is_interrupt(error):
                    raise
                time.sleep(0.5)
                if not self.held:
                    raise

    def _ask(self, *request: Any) -> None:
        self._heed(lambda: self._session.ask(*request))

    def _heed(self, ask: Callable[[], object]) -> None:
        """Asks about the lock. When no answer can come any more, that is the loss of the lock."""
        try:
            ask()
        except ServerGone:
            self.check()
            raise

    def _confirm(self, until: float) -> None:
        """Makes sure that a lock that was just granted is held, within the wait that ends at `until`."""

        def answer(request: _Request) -> None:
            left = max(until + ANSWER_SECONDS - _now(), ANSWER_SECONDS / 2)
            request.result(-1 if left == math.inf else left)

        try:
            if self._proof is not None:
                answer(self._proof)
            if self._is_late:
                self.check()
                self._insist(lambda: self._heed(lambda: answer(self._ask_to_renew())), until)
            self.check()
        except LockTimeout:
            self._session.send(_Request("cancel", {"request": self._id}))
            self._released()
            raise
        except LockLost as error:
            # Its caller still waits, and has nothing to lose: an outage ends this wait as it ends any other.
            is_outage = str(self._why).startswith("store") or _now() >= self._session.valid_until
            if is_outage and self._session.end is None and not _is_interrupt(error):
                raise LockError(str(error), "STORE_UNAVAILABLE") from error
            raise
        if self._options.get("on_yield"):
            self._session.run(self._hand_over)

    def _hand_over(self) -> None:
        self._is_handed_over = True
        if self._is_wanted and self.held:
            self._call("on_yield")

    def _end(self) -> float:
        is_asked = self._proof is not None and not self._proof.answered.is_open
        return min(self._until, self._session.alive_until, math.inf if is_asked else self._session.valid_until)

    def _look(self) -> None:
        """Loses the lock when its end has come by the clock. Any thread may find that out: see `_lose`."""
        if self._why is None and not self._is_releasing and _now() >= self._end():
            is_over = _now() >= self._until
            unconfirmed = self._session.refusal() or "the server did not confirm it in time"
            self._why = "its ttl or max_hold is over" if is_over else unconfirmed

    def _lose(self, why: str, by_time: bool = True) -> None:
        """Tells that the lock is lost. Called by the thread of the session."""
        self._session.keep(self._id, None)
        if by_time and self._is_releasing and self._why is None:
            return  # The work was done in time.
        self._why = self._why or why
        self.lost.set()
        self._call("on_lost")

    def _call(self, callback: str) -> None:
        """Has a thread run a callback, which may wait for an answer that the session's thread takes."""
        function = self._options.get(callback)
        if callback == "on_yield" and not self._is_handed_over:
            self._is_wanted = True  # It must not give the lock away before the caller has it.
        elif function is not None and not self._session.is_closing:
            thread = threading.Thread(
                target=lambda: _finished(callback, function(self)), name=callback, daemon=True
            )
            self._session.callbacks.append(thread)

    def _ask_to_renew(self, ttl: Optional[float] = None) -> _Request:
        def done(answer: Message, sent: float) -> None:
            # An answer from before the last change of `ttl` says nothing any more.
            if request.id < self._last_change:
                return
            self._ttl = ttl or self._ttl
            life = min(self._ttl, self._max_hold)
            # The server may know of no end: it has refused the first `ttl`, which may still come into effect.
            left = _end_of(0, life, min(life, answer.get("expiresIn", math.inf) / 1000))
            # That counts from some moment since `sent`. Within those bounds the known end stays.
            known = -math.inf if self._is_late else self._until
            self._until = max(sent + left, min(known, _now() + left))
            self._is_late = False
            self._renew_at = sent + self._ttl / 3

        def send() -> None:
            self._session.put(request)
            self._renewal = request
            if ttl and round(ttl * 1000) >= TTL_MS_MIN:
                self._last_change = request.id
                # The server may count the new life before its answer comes, and though that is a refusal.
                self._ttl = min(self._ttl, ttl)
                self._until = min(self._until, _end_of(request.sent, ttl))
            self._renew_at = _now() + min(self._ttl, ttl or self._ttl) / 6
            self._session.due = 0

        request = _Request("renew", _fields(lock=self._id, ttl=ttl), done)
        ttl = None if ttl is None else float(ttl)
        self._session.run(send)
        return request


class _Latch:
    """
    Has threads wait until it is opened, for good. An Event would hold up the one that opens it when a signal
    interrupts one that waits, and the handler then waits for an answer.
    """

    def __init__(self) -> None:
        self.is_open = False
        self._waiting: Set[threading.Lock] = set()  # a lock for each, so that an interrupt concerns only one

    def open(self) -> None:
        self.is_open = True
        for waiting in list(self._waiting):
            with contextlib.suppress(RuntimeError):  # It was released before.
                waiting.release()

    def wait(self, timeout: float = -1) -> bool:
        if not self.is_open and not _may_wait():
            raise LockTimeout("Cannot wait here: this thread would take the answer", "TIMEOUT")
        waiting = threading.Lock()
        waiting.acquire()
        self._waiting.add(waiting)
        try:
            if not self.is_open:
                waiting.acquire(timeout=timeout)
        finally:
            self._waiting.discard(waiting)
        _end_daemon()
        return self.is_open


class _Lost(threading.Event):
    """Is set when the lock is lost. The clock is asked, too, since the thread may be late."""

    def __init__(self, lock: Lock) -> None:
        super().__init__()
        self._lock = lock
        self._latch = _Latch()

    def is_set(self) -> bool:
        self._lock._look()
        return self._lock._why is not None

    def set(self) -> None:
        self._latch.open()

    def wait(self, timeout: Optional[float] = None) -> bool:
        self._latch.wait(-1 if timeout is None else max(timeout, 0))
        return self.is_set()


class _Request:
    """A request and its answer."""

    def __init__(self, op: str, fields: Message, done: Optional[Done] = None) -> None:
        self.id = 0
        self.op = op
        self.fields = fields
        self.sent = math.inf
        self.was_written = False  # to any connection: a server may have it
        self.answer: Message = {}
        self.error: Optional[Exception] = None
        # Called with a good answer, before the thread looks at what the server said later.
        self.done = done
        self._body = json.dumps({"op": op, **fields}, allow_nan=False)
        self.answered = _Latch()

    def frame(self) -> bytes:
        return f'{{"id": {self.id}, {self._body[1:]}\n'.encode()

    def late_frame(self) -> bytes:
        """Returns the frame for a later connection: its times still count from when it was made."""
        fields, late = {"id": self.id, **json.loads(self._body)}, int((_now() - self.sent) * 1000)
        if fields.get("wait"):  # It stays a wait: a try would be answered by BUSY.
            fields["wait"] = max(1, fields["wait"] - late)
        if "every" in fields:
            fields["overdue"] = fields.get("overdue", 0) + late
        return f"{json.dumps(fields)}\n".encode()

    def settle(self, answer: Message, error: Optional[Exception] = None) -> None:
        self.answer, self.error = answer, error
        try:
            if error is None and self.done is not None:
                self.done(answer, self.sent)
        finally:
            self.answered.open()

    def result(self, timeout: float = -1) -> Message:
        if not self.answered.wait(timeout):
            raise LockTimeout(f"Cannot {self.op}: nothing was heard of the server in time", "TIMEOUT")
        if self.error is not None:
            # All requests of a session end with the same error, and each caller adds a traceback.
            raise copy.copy(self.error)
        return self.answer


class _Session:
    """
    One session at one server.

    - CONNECTING (`opened` is not open): requests wait for the first server that answers.
    - OPEN: requests go out at once.
    - DETACHED (`_socket` is None): the connection is lost; within the grace others are tried.
    - ENDED (`end` is set): all locks are lost, all requests refused.

    Only the thread changes the state, and it waits for nothing but its bell and the connection. Callers have
    it `run` what they want, and take no lock that it needs: one that a signal interrupts would keep the lock
    while the handler waits for an answer.
    """

    def __init__(self, client: Client) -> None:
        self.opened = _Latch()  # also when no server has answered in time
        self.hello: Message = {}  # what the first one has answered
        self.failures: Dict[SplitResult, Exception] = {}  # why others have not
        self.end: Optional[LockError] = None
        self.is_draining = self.is_closing = False
        self.alive_until = -math.inf  # until then the session lives [P-95]
        self.valid_until = -math.inf  # until then the server vouches for its locks [P-18]
        self.due = math.inf  # when the thread has to look at its clocks
        self.callbacks: List[threading.Thread] = []  # to be started
        self._client = client
        self._address = client._servers[0]
        self._asked: Set[SplitResult] = set()  # servers that may have taken the session, unheard
        self._may_have: Set[SplitResult] = set()  # those of them that are waited for in this outage
        self._is_gone_at_home = False
        self._locks: Dict[int, Lock] = {}
        self._requests: Dict[int, _Request] = {}
        self._last_id = 0
        self._lost: Deque[Tuple[float, int]] = collections.deque()  # locks to be released, and when
        self._calls: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._socket: Optional[socket.socket] = None
        self._bye: Optional[_Request] = None
        self._input = b""
        self._output = bytearray()
        self._bell, self._button = socket.socketpair()
        self._bell.setblocking(False)
        self._button.setblocking(False)
        _connections.update((self._bell, self._button))
        self._thread = threading.Thread(target=self._run, name="distrilock", daemon=True)
        try:
            client._sessions.add(self)
            _start(self._thread)
        except BaseException as error:
            self.end = ServerGone(f"Cannot connect: {error}", "UNREACHABLE")
            self._close_sockets()
            if isinstance(error, RuntimeError):  # The process has too many threads.
                raise self.end from error
            raise

    def run(self, call: Callable[[], object]) -> None:
        """Has the thread call a function. Once the session has ended, that may be called twice."""
        self._calls.put(call)
        self._wake()
        if self.end is not None:  # The thread may have ended without it.
            call()

    def send(self, request: _Request) -> None:
        self.run(functools.partial(self.put, request))

    def put(self, request: _Request) -> None:
        """Numbers a request, and puts it into the output. Called by the thread."""
        if self.end is not None:
            if not request.id:  # else it was settled
                request.settle({}, self.end)
            return
        # The ids have to rise in the order of sending [P-25].
        request.id = self._last_id = self._last_id + 1
        request.sent = _now()
        frame = request.frame()
        if len(frame) > self.hello["limits"]["frameBytesMax"]:
            why = f"{len(frame)} bytes are more than the server takes"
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
        away: float = -1,
    ) -> Message:
        """
        Waits for an answer, and gives up when there is no connection after `away`, or a multiple of it. An
        exception meanwhile, such as an interrupt, cancels the request [P-31].
        """
        request = _Request(op, {**fields, **_fields(wait=wait)}, done)
        try:
            self.send(request)
            if wait is not None:
                # In two parts: after a stall the thread of the session has yet to read what has come.
                request.answered.wait(wait + ANSWER_SECONDS / 2)
            while not request.answered.wait(away if wait is None else ANSWER_SECONDS / 2):
                if self._socket is None and not wait:
                    if any(isinstance(one, LockDenied) for one in list(self.failures.values())):
                        raise LockDenied(f"Cannot {op}: {self.refusal()}", "UNAUTHENTICATED")
                    raise ServerGone(f"Cannot {op}: no server could be reached", "UNREACHABLE")
                if wait is not None:
                    break
            return request.result(0)
        except BaseException:
            self.run(functools.partial(self._cancel, request))
            raise

    def _cancel(self, request: _Request) -> None:
        if request.op not in ("acquire", "convert") or not request.was_written:
            self._requests.pop(request.id, None)  # It is not sent again over the next connection.
        elif request.id and request.error is None:
            if request.op == "acquire":  # A conversion that was done before its cancel came stays done.
                request.done = None
            self.put(_Request("cancel", {"request": request.id}))
            if request.id in self._locks:
                self._locks[request.id]._released()

    def ping(self) -> _Request:
        request = _Request("ping", {}, self._prove)
        self._ping_at = _now() + self._beat
        self.send(request)
        return request

    def keep(self, lock_id: int, lock: Optional[Lock]) -> None:
        """Watches over a lock, or no longer."""
        self._locks.pop(lock_id, None)
        if lock is not None:
            self._locks[lock_id] = lock
            self.due = min(self.due, lock._until, lock._renew_at)

    def patience(self) -> float:
        """Returns how long to wait for an answer on the way out: less when others have been waited for."""
        sent = [one.sent for one in list(self._requests.values()) if one.op in ("release", "bye")]
        return max(min(sent, default=_now()) + ANSWER_SECONDS - _now(), 0)

    def leave(self) -> None:
        """Has the server end the session."""
        self.is_closing = True
        # Holders are told first: after the bye, others get the locks.
        self.run(functools.partial(self._lose_all, "the client was closed"))
        if self._socket is not None:
            self._bye = _Request("bye", {})
            self.send(self._bye)

    def close(self) -> None:
        """Ends the session and the thread, after `leave`."""
        if self._bye is not None and not _may_wait():
            return  # The session ends when the server has hung up.
        try:
            if self._bye is not None:
                with _ignoring(LockError):  # The connection ends anyway.
                    self._bye.result(self.patience())
        finally:
            self.run(functools.partial(self.finish, _gone("the client was closed")))
            if _may_wait() and self._thread.is_alive():  # It may not have started yet.
                self._thread.join(ANSWER_SECONDS)

    def finish(self, error: LockError, by_time: bool = True) -> None:
        """Ends the session here: loses all locks, refuses all requests, and has the thread end."""
        if self.end is None:
            self.end = error
            self._lose_all(str(error).replace("Cannot go on with the session: ", ""), by_time)
            for request in list(self._requests.values()):  # Callers may cancel some meanwhile.
                request.settle({}, error)
            self._requests.clear()

    def _lose_all(self, why: str, by_time: bool = True) -> None:
        for lock in list(self._locks.values()):
            lock._lose(f"its session ended: {why}", by_time)

    def disown(self) -> None:
        """Forgets, in a child after a fork, the parent's session. Closing a copy of a socket ends nothing."""
        self.is_closing = True
        self.end = _gone("it is the parent's")
        for lock in list(self._locks.values()):
            lock.lost = _Lost(lock)
            lock._lose("it is the parent's", by_time=False)
        for request in list(self._requests.values()):  # This thread waits for one if a signal handler forked.
            request.settle({}, self.end)

    def _run(self) -> None:
        _taking_answers.add(threading.get_ident())
        try:
            profile = _fields(name=self._client._name, host=self._client._host, pid=os.getpid())
            self._connect(_fields(client=profile, grace=self._client._grace))
            while self.end is None:
                try:
                    self._turn()
                except (OSError, LockError, ValueError) as error:
                    self._come_back(error)
        except BaseException as error:
            self.finish(ServerGone(f"Cannot go on with the session: {error!r}", "INTERNAL"))
            raise
        finally:
            self.opened.open()
            self._run_calls()
            self._start_callbacks()
            if self._socket is not None and _now() >= self.alive_until:
                self._part(self._socket)
            self._flush()
            self._close_sockets()
            while not self._start_callbacks() and not self.is_closing:
                time.sleep(0.1)
            _taking_answers.discard(threading.get_ident())

    def _part(self, connection: socket.socket) -> None:
        """
        Ends the session at its server when only its time is over, since this program stood still: the server
        would keep the names for the grace. Holders get time to stop first.
        """
        until = _now() + STOP_SECONDS
        while _now() < until and not self.is_closing:
            time.sleep(0.05)
        self._output += b'{"id": 1, "op": "bye"}\n'
        self._flush()
        with contextlib.suppress(OSError):
            connection.settimeout(STOP_SECONDS)
            while connection.recv(65_536):  # until the server hangs up
                pass

    def _start_callbacks(self) -> bool:
        """Returns False when the process has too many threads: the rest is tried again later."""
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
        with contextlib.suppress(OSError):  # It would block, or reading will tell why not.
            while self._output and self._socket is not None:
                del self._output[: self._socket.send(self._output)]

    def _turn(self) -> None:
        """Sends, sleeps until something comes or is due, and does it. Raises when the connection broke."""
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
                self._heard = _now()
        except _BLOCKED:
            pass
        except OSError as error:
            broken = error
        *lines, self._input = self._input.split(b"\n")
        for line in lines:
            self._take(json.loads(line))
        if broken is not None:
            raise broken
        # Last, since what came while the program stood still is a sign of life.
        self._look_at_clocks()

    def _take(self, message: Message) -> None:
        """Takes an answer or a push."""
        push, lock = message.get("push"), self._locks.get(message.get("lock", 0))
        if push is None:
            error = None if message["ok"] else _error(message["error"])
            if message["id"] is None and error is not None:
                raise error  # The server's last word on the connection.
            request = self._requests.pop(message["id"], None)
            if request is not None:
                if self.is_closing and request.op == "acquire":  # The bye behind it ends the lock.
                    error = _gone("the client was closed")
                request.settle(message, error)
                if request.op == "renew":  # The next one may be due.
                    self.due = 0
        elif push == "ping":
            self.ping()
        elif push == "draining":
            self.is_draining = True
        elif push == "closing":
            self.finish(_gone(message["reason"]), by_time=False)  # as by a kick
        elif push == "lost" and lock is not None:
            lock._lose(*_loss(message))
        elif push in ("expiring", "yield") and lock is not None:
            lock._call(f"on_{push}")

    def _look_at_clocks(self) -> None:
        """Loses and renews locks, asks for a sign of life, and finds out when the next of that is due."""
        now = _now()
        if now < self.due:
            return
        if now >= self.alive_until:
            return self.finish(_gone(self.refusal() or "nothing was heard of the server"))
        times = [self.alive_until]
        for lock in list(self._locks.values()):
            lock._look()
            if lock._why is not None:
                # The server may yet think that it is held.
                self._lost.append((now + STOP_SECONDS, lock._id))
                lock._lose(lock._why)
                continue
            # One renewal at a time: more would make a slow store slower.
            if self._socket is not None and (lock._renewal is None or lock._renewal.answered.is_open):
                if lock._renew_at <= now:
                    lock._ask_to_renew()
                times.append(lock._renew_at)
            times.append(lock._end())
        while self._lost and self._lost[0][0] <= now:
            self.put(_Request("release", {"lock": self._lost.popleft()[1]}))
        times += [at for at, _ in self._lost]
        if self._socket is not None:
            if now >= self._ping_at and not any(one.op == "ping" for one in self._requests.values()):
                # A server that was not asked, since this program stood still, has a beat for its answer.
                self._heard = max(self._heard, now - (SILENT_BEATS_MAX - 1) * self._beat)
            silent_at = self._heard + SILENT_BEATS_MAX * self._beat
            if now >= silent_at:
                raise ConnectionResetError("nothing was heard of the server")
            if now >= self._ping_at:
                self.ping()
            times += [silent_at, self._ping_at]
        self.due = min(time for time in times if time > now)

    def _prove(self, answer: Message, sent: float) -> None:
        """Notes a sign of life that was asked for at `sent`."""
        self.alive_until = max(self.alive_until, _end_of(sent, self._life))
        self.valid_until = max(self.valid_until, _end_of(sent, answer.get("validFor", self._valid) / 1000))
        if answer.get("validFor"):  # It shrinks while the store of the server is silent.
            self._ping_at = min(self._ping_at, sent + max(answer["validFor"] / 3000, 0.1))
        self.due = 0

    def _connect(self, fields: Message, cause: Optional[Exception] = None) -> None:
        """
        Connects, and says hello to the first server that answers: for a new session, or to resume this one
        after an error, the `cause`. Ends the session when that fails.
        """
        client = self._client
        places = [self._address, *(one for one in client._servers if one != self._address)]
        is_cluster = self.hello.get("guarantee") == "quorum"
        if is_cluster and _now() >= self._heard + SILENT_BEATS_MAX * self._beat:
            places.append(places.pop(0))  # It was left for its silence.
        attempts: List[_Attempt] = []
        count, next_at, began, slow = 0, 0.0, _now(), 0.0
        try:
            while True:
                self._look_at_clocks()
                until = client._connect_until if cause is None else self.alive_until
                is_asked = any(one.op != "ping" for one in self._requests.values())
                # A cluster may still have what a daemon has refused: only a resume finds that out [P-15].
                is_unsure = is_cluster and not self.is_draining
                is_idle = not (self._locks or self._lost or is_asked or is_unsure)
                if client._is_closed or _now() >= until or (cause is not None and is_idle):
                    self.finish(_gone(str(cause or "no server was reached")))
                if self.end is not None:
                    return
                attempt = next((one for one in attempts if one.is_over), None)
                if attempt is not None:
                    attempts.remove(attempt)
                    try:
                        return self._greet(attempt, fields)
                    except Exception as error:  # also any of the function for the access key
                        # A cluster may only be slow, and each hello ends the one before: so the next one has more time.
                        if is_cluster and isinstance(error, TimeoutError) and error is not attempt.error:
                            slow = 2 * attempt.timeout
                        attempt.give_up()
                        # Until its first request is recorded, others may not know a session. It would get that lock.
                        is_recorded = bool(self._locks) or not is_asked or _now() >= began + RECORD_SECONDS
                        if self._is_final(attempt.address, error, is_recorded):
                            self.finish(_gone(str(error)), by_time=False)  # That is not over: as by a kick.
                        next_at = _now() + (0 if count % len(places) else _backoff(count // len(places) - 1))
                elif _now() < next_at:
                    self._serve(min(next_at, until), attempts)
                else:
                    # A server that does not answer must leave time for the others. A slow attempt goes on beside
                    # the next one.
                    share = (until - _now()) / (len(places) + 1)
                    if not self.hello and count == len(places) - 1:
                        # All others were tried, and a wrong access key is refused only after a pause.
                        share = max(share, min(BESIDE_SECONDS, until - _now()))
                    timeout = max(min(share, client._connect_timeout), min(slow, (until - _now()) * 2 / 3))
                    attempt = _Attempt(self, places[count % len(places)], timeout)
                    count += 1
                    next_at = _now() + _backoff(count // len(places))
                    with contextlib.suppress(RuntimeError):  # The process has too many threads.
                        _start(attempt)
                        attempts.append(attempt)
                        if count % len(places):  # There are others; in each round it has more time.
                            attempt.alone = min(attempt.timeout, BESIDE_SECONDS * 2 ** (count // len(places)))
                        next_at = max(next_at, _now() + attempt.alone)
        finally:
            for attempt in attempts:
                attempt.give_up()

    def refusal(self) -> Optional[str]:
        """Returns why the session could not go on, unless servers were only away. Any thread may ask."""
        failures = list(self.failures.items())
        telling = [one for one in failures if isinstance(one[1], LockError)] or [
            one for one in failures if not isinstance(one[1], (ConnectionError, TimeoutError, socket.timeout))
        ]
        return next((f"{server.geturl()}: {error}" for server, error in reversed(telling)), None)

    def _is_final(self, address: SplitResult, error: Exception, is_recorded: bool) -> bool:
        """Notes why a server could not be reached. Tells whether it is in vain to go on."""
        # A refusal says more than a later silence, as of an attempt that is cut short.
        if isinstance(error, LockError) or not isinstance(self.failures.get(address), LockError):
            self.failures[address] = error
        if self.hello:
            return self._is_gone(address, error, is_recorded)
        # A client that was accepted before goes on: its access key may be in renewal, or a proxy answers for the
        # server. Only that itself can say that it is unsupported; what `_dial` found has a cause.
        is_new = self._client._passing != (Exception,)
        failures = [one for one in self.failures.values() if is_new or one.__cause__ is None]
        lasting = _LASTING if is_new else {"UNSUPPORTED"}
        codes = [getattr(one, "code", type(one)) for one in failures]
        is_everywhere = len(codes) == len(set(self._client._servers))
        return not isinstance(error, self._client._passing) or (is_everywhere and lasting.issuperset(codes))

    def _is_gone(self, address: SplitResult, error: Exception, is_recorded: bool) -> bool:
        """Tells whether the failure of a resume ends the session [P-15]."""
        code = getattr(error, "code", "")
        if code == "STORE_UNAVAILABLE":
            self._may_have.add(address)
        if code != "SESSION_GONE":
            return False
        self._asked.discard(address)
        self._may_have.discard(address)
        if self.hello["guarantee"] == "quorum":
            return address == self._address or is_recorded
        if address != self._address:
            return False
        # Another daemon of the directory may have taken it. But it may also have been kicked before a restart:
        # from now on, silence is no reason to wait.
        may_have, self._may_have, self._is_gone_at_home = self._may_have, set(), True
        return not (may_have and str(error).startswith(_SESSION_UNKNOWN))

    def _greet(self, attempt: _Attempt, fields: Message) -> None:
        """Says hello over a new connection, and takes the answer."""
        # No other server can be tried meanwhile. Only the one that has a session can say where it is.
        connection, until = attempt.connection, _now() + (attempt.timeout if self.hello else attempt.alone)
        if connection is None:
            raise attempt.error or OSError("no connection")
        self._last_id += 1
        hello = _Request("hello", {"version": 1, **_fields(access_key=attempt.key), **fields})
        hello.id, sent, data = self._last_id, _now(), b""
        if self.hello:
            self._asked.add(attempt.address)
            if not self._is_gone_at_home:
                self._may_have.add(attempt.address)
        connection.sendall(hello.frame())
        while b"\n" not in data:
            try:
                more = connection.recv(65_536)
                if not more:
                    raise ConnectionResetError("the server closed the connection")
                data += more
            except _BLOCKED:
                if self.end is not None or _now() >= until:
                    raise self.end or TimeoutError("no answer in time")
                self._sleep(min(self.due, until) - _now(), connection, selectors.EVENT_READ)
                self._look_at_clocks()
        line, _, self._input = data.partition(b"\n")
        try:
            answer = json.loads(line)
            refusal = None if answer["ok"] else _error(answer["error"])
        except (ValueError, KeyError, TypeError):
            raise ValueError("the server does not speak this protocol") from None
        if refusal:
            raise refusal
        # Another server may reach the store [P-106]. In the second round any is taken.
        needs_store = not self.hello and len(self._client._servers) > 1 and attempt.address not in self.failures
        if needs_store and answer.get("storeAway"):
            connection.sendall(b'{"id": 1, "op": "bye"}\n')
            raise LockError("it does not reach its store", "STORE_UNAVAILABLE")
        self._socket, self._address = connection, attempt.address
        self._opened = self._heard = _now()
        self.failures.clear()
        self._asked.discard(attempt.address)
        self._may_have, self._is_gone_at_home = set(self._asked), False
        self._go_on(answer, sent)
        if not self.hello:
            self.hello = answer
            # When this one fails, the next one is tried first.
            servers = self._client._servers
            index = servers.index(self._address) + 1
            self._client._servers = servers[index:] + servers[:index]
            self.opened.open()

    def _serve(self, until: float, attempts: List[_Attempt]) -> None:
        """Does what callers want and what is due, while there is no connection."""
        while self.end is None and _now() < until and not any(one.is_over for one in attempts):
            self._sleep(min(self.due, until) - _now())
            self._look_at_clocks()

    def _go_on(self, answer: Message, sent: float) -> None:
        """Takes the answer to a hello."""
        grace, beat = answer.get("grace", 0) / 1000, answer["heartbeatMs"] / 1000 or math.inf
        self._life = grace or SILENT_BEATS_MAX * beat
        # With a grace, a silence has to be noticed early enough to go on within it.
        self._beat = min(beat, grace / SILENT_BEATS_MAX**2 or beat, answer.get("validFor", math.inf) / 3000)
        self._ping_at = sent + self._beat
        if self.valid_until == -math.inf:
            # A server that vouches for a time does so in every answer, or not at all.
            self._valid = 0.0 if "validFor" in answer else math.inf
        self._prove(answer, sent)
        waiting = set(answer.get("waiting", []))
        # The copy of a request could undo a later one of its kind, whose answer may come first [P-42].
        changes = [one for one in self._requests.values() if "lock" in one.fields]
        changes = [one for one in changes if one.fields.keys() & {"mode", "ttl", "value"}]
        last = {(one.op, one.fields["lock"]): one for one in changes}
        for one in changes:
            # Others may have set a value between two converts.
            later = [last.get((op, one.fields["lock"]), one) for op in (one.op, one.op.replace("set", "convert"))]
            if one.id not in waiting and any(other.id > one.id for other in later):
                del self._requests[one.id]
                one.settle({}, LockError(f"Cannot {one.op}: a later one took its place", "CANCELLED"))
        alive = {lock["lock"] for lock in answer.get("locks", [])} | waiting
        cancelled = {one.fields["request"] for one in self._requests.values() if one.op == "cancel"}
        for one in list(self._requests.values()):
            one.was_written = True
            # One that was cancelled would be granted before its cancel, and a minimum hold would outlast that.
            if one.op == "acquire" and one.id in cancelled and one.id not in alive:
                del self._requests[one.id]
        # A request that is sent again under its id is the same request [P-25, P-30, P-42]. But one that waits may
        # be refused at this moment, and a convert would then begin anew.
        again = [request.late_frame() for request in self._requests.values() if request.id not in waiting]
        self._output = bytearray()
        lost = {loss["lock"]: _loss(loss) for loss in answer.get("lost", [])}
        for lock_id in alive - (self._locks.keys() - lost.keys()) - self._requests.keys():
            # It was given up while the server could not be told, and would keep out its own next attempt.
            self.put(_Request("cancel", {"request": lock_id}))
        self._output += b"".join(again)
        for lock_id, known in self._locks.copy().items():
            if lock_id in lost or lock_id not in alive:
                known._lose(*lost.get(lock_id, ("it ended while there was no connection", True)))
        converting = {one.fields["lock"] for one in self._requests.values() if one.op == "convert"}
        for held in answer.get("locks", []):
            lock = self._locks.get(held["lock"])
            if lock is None:
                continue
            if held["lock"] in converting or lock.mode == held["mode"]:
                # It was done, and its answer is lost. What follows may be a refusal.
                lock.mode, lock.tokens[lock.name] = held["mode"], held["token"]
            else:
                # The daemon answered a convert when it could not reach its store.
                self.put(_Request("convert", {"lock": held["lock"], "mode": lock.mode}))

    def _come_back(self, error: Exception) -> None:
        """Goes on over another connection within the grace, or ends the session."""
        assert self._socket is not None
        self._socket.close()
        self._socket = None
        if "secret" not in self.hello:
            # Others may have had its locks since, also those that are being released.
            return self.finish(_gone(str(error)), by_time=False)
        if _now() - self._opened < RESUME_SECONDS_MAX:
            # A server that ends each connection at once would be flooded with new ones.
            self._serve(_now() + _backoff(0), [])
        self.due = 0
        self._connect({"resume": {"session": self.hello["session"], "secret": self.hello["secret"]}}, error)

    def _sleep(self, seconds: float, connection: Optional[socket.socket] = None, events: int = 0) -> None:
        """Sleeps until a caller wants something, the connection is ready, or a slice of the time is over."""
        self._start_callbacks()
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            selector.register(self._bell, selectors.EVENT_READ)
            if connection is not None:
                selector.register(connection, events)
            selector.select(min(max(seconds, 0), SLICE_SECONDS))
        with contextlib.suppress(BlockingIOError):
            self._bell.recv(4_096)
        self._run_calls()

    def _wake(self) -> None:
        try:
            self._button.send(b"!")
        except OSError as error:  # It is awake, or has ended.
            if error.errno in (None, errno.ETIMEDOUT):  # not of this socket, but of a signal handler
                raise

    def _close_sockets(self) -> None:
        for one in (self._socket, self._bell, self._button):
            if one is not None:
                one.close()


class _Attempt(threading.Thread):
    """
    Gets the access key and connects, in a thread of its own: functions for access keys and name servers know
    no time limit, and losses have to be told meanwhile.
    """

    def __init__(self, session: _Session, address: SplitResult, timeout: float) -> None:
        super().__init__(name="distrilock-hello", daemon=True)
        self.address = address
        self.timeout = max(timeout, 0.001)  # for the connection, and then for the hello
        self.alone = self.timeout  # how long before the next server is tried
        self.is_over = self.is_given_up = False
        self.error: Optional[Exception] = None
        self.key: Optional[str] = None
        self.connection: Optional[socket.socket] = None
        self._session = session

    def run(self) -> None:
        client = self._session._client
        try:
            try:
                key = client._access_key() if callable(client._access_key) else client._access_key
            except LockError as error:  # Its code would be taken for the answer of the server.
                raise OSError(str(error)) from error
            if not isinstance(key, (str, type(None))):
                raise TypeError(f"Cannot use an access_key of type {type(key).__name__}: want a str")
            self.key = key and key.strip()
            self.connection = _dial(self.address, self.timeout, client._tls)
            self.connection.setblocking(False)
        except Exception as error:
            self.error = error
        self.is_over = True
        if self.is_given_up:
            self.give_up()
        self._session._wake()

    def give_up(self) -> None:
        """Has the connection closed, by this thread as long as that uses it."""
        self.is_given_up = True
        if self.is_over and self.connection is not None:
            self.connection.close()


def _may_wait() -> bool:
    """
    Tells whether this thread may wait for an answer. That of a session may not: the garbage collector can run
    there, and end an object that releases its lock.
    """
    return threading.get_ident() not in _taking_answers


def _end_daemon() -> None:
    """
    Ends this thread if it is a daemon while the interpreter exits: it would print an error, or take the end of
    the client for a loss. Not a greenlet: that would end the main one.
    """
    if _is_exiting:
        thread = threading.current_thread()
        is_greenlet = not isinstance(thread, threading.Thread) or isinstance(thread, threading._DummyThread)
        if thread.daemon and not is_greenlet:
            sys.exit()


def _start(*threads: threading.Thread) -> None:
    """
    Starts threads from another one. `Thread.start` waits until the thread runs; the garbage collector may run
    there before that, and end an object that waits for the caller.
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
    """Returns monotonic seconds. On Linux and macOS time.monotonic() leaves out those of a sleep."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _end_of(since: float, life: float, left: Optional[float] = None) -> float:
    """
    Cuts a life short, or what is `left` of it: two clocks may differ by 2 % of that, and the holder has 3 %
    of the whole life, at most 1 s, to stop.
    """
    return since + (life if left is None else left) * 0.98 - min(life * 0.03, 1.0)


def _backoff(attempt: int) -> float:
    return min(RESUME_SECONDS_MAX, 0.1 * 2.0 ** min(attempt, 30)) * random.uniform(0.5, 1)


def _error(body: Message) -> LockError:
    return _CLASSES.get(body["code"], LockError)(**body)


def _is_interrupt(error: LockError) -> bool:
    """
    Tells whether a signal handler raised an error, as by `lock.check()`: it says nothing about the call that
    it ends. Only such an error has come through code of the program.
    """
    modules = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__)}
    return not modules <= {__name__, "contextlib"}


@contextlib.contextmanager
def _ignoring(*refusals: Type[LockError]) -> Iterator[None]:
    """Suppresses errors of these classes, but none that a signal handler raised."""
    try:
        yield
    except refusals as error:
        if _is_interrupt(error):
            raise


def _gone(why: str) -> ServerGone:
    return ServerGone(f"Cannot go on with the session: {why}", "SESSION_GONE")


def _loss(push: Message) -> Tuple[str, bool]:
    """Returns why a lock was lost, and whether its time was over."""
    reason = str(push["reason"])
    return f"{reason}: {push['why']}" if "why" in push else reason, reason in ("expired", "max-hold")


def _give_back(taken: List[Lock]) -> None:
    """
    Releases locks on the way out of an exception, which must be neither hidden nor held up: a server that is
    away is told when it is back.
    """
    for lock in taken:
        with contextlib.suppress(LockError):
            lock._give_back(lock._session.patience())


def _reader(read: Callable[[str], Any], path: str) -> Callable[[], Any]:
    """
    Returns a function that reads a file again, since it may have been replaced. What was read last stands in
    for a pipe, and for a file that the program has removed or may no longer open.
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

    # Now, or two attempts to connect might share a pipe. They report an error.
    with contextlib.suppress(OSError, ValueError):
        again()
    return again


def _trusting(ca_file: str) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except (FileNotFoundError, PermissionError) as error:
        error.filename = ca_file
        raise
    # Python 3.13 wants extensions that an authority made by a plain `openssl req -x509` has not.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _dial(address: SplitResult, timeout: float, tls: Callable[[], ssl.SSLContext]) -> socket.socket:
    context = tls() if address.scheme == "distrilocks" else None
    places = socket.getaddrinfo(address.hostname, address.port or PORT, 0, socket.SOCK_STREAM)
    until = _now() + timeout
    for index, (family, kind, protocol, _, place) in enumerate(places):
        try:
            connection = socket.socket(family, kind, protocol)
            try:
                if context is not None:
                    connection = context.wrap_socket(connection, server_hostname=address.hostname)
                _connections.add(connection)
                # An address that does not answer must leave time for the others.
                connection.settimeout(max(until - _now(), 0.001) / (len(places) - index))
                connection.connect(place)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return connection
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            failure: Exception = error
            if getattr(error, "reason", None) in ("TLSV1_ALERT_PROTOCOL_VERSION", "WRONG_VERSION_NUMBER"):
                why = "it speaks no TLS, or another version; without TLS want distrilock://"
                failure = LockError(why, "UNSUPPORTED")
                failure.__cause__ = error
    raise failure


def _address(text: str) -> SplitResult:
    address = urlsplit(text.strip())
    is_whole = address.hostname and address.port != 0 and address.path in ("", "/")
    if address.scheme not in ("distrilock", "distrilocks") or not is_whole:
        raise ValueError(f"Cannot connect to {text}: want distrilock://host:{PORT}, or distrilocks://")
    return address


def _settings() -> Dict[str, str]:
    """Reads the environment, or a settings file where that names no server: a key is for its server alone."""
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
            # Does not show the line itself: it could be a secret.
            wanted = " or ".join(f"{name}=…" for name in names)
            raise ValueError(f"Cannot use {path}, line {number}: want {wanted}, without quotes")
        written[setting[1]] = setting[2]
    return {**written, **found}


def _shown(ask: Callable[[], str]) -> Optional[str]:
    """Asks for a name that others are shown: None where there is none, or none that a server takes."""
    try:
        text = ask()
    except (ImportError, KeyError, OSError):  # as in a container, where the user id may have no name
        return None
    return text if text.isprintable() and len(text) <= 64 else None


def _read(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()


_is_exiting = False
_taking_answers: Set[int] = set()  # threads, or greenlets: gevent may patch `threading` later than this
_clients: weakref.WeakSet[Client] = weakref.WeakSet()
_connections: weakref.WeakSet[socket.socket] = weakref.WeakSet()  # also those that no session has yet
_disowned: list[socket.socket] = []  # those of the parent, after a fork


def _close(clients: List[Client]) -> None:
    """Ends clients: all at once, since each server may be silent."""
    for client in clients:
        client._is_closed = True
    sessions = [session for client in clients for session in list(client._sessions)]
    try:
        for session in sessions:
            session.leave()
    finally:
        for session in sessions:
            session.close()


def _close_all() -> None:
    global _is_exiting
    _is_exiting = True
    _close(list(_clients))


def _disown_all() -> None:
    _taking_answers.add(threading.get_ident())  # No answer comes here to what the garbage collector ends meanwhile.
    for client in list(_clients):
        client._opening = threading.RLock()
        for session in list(client._sessions):
            session.disown()
    _taking_answers.clear()
    # Closes the copies, and keeps their numbers in use: gevent may watch them.
    with socket.socket() as other:
        for connection in list(_connections):
            if connection.fileno() >= 0:
                os.dup2(other.fileno(), connection.fileno(), inheritable=False)
    # The child may close those numbers and use them for files: no later fork or garbage collection may touch them.
    _disowned.extend(_connections)
    _connections.clear()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
