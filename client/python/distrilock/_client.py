"""Client operations and failover between sessions, and the handlers for process exit and fork."""
from __future__ import annotations

import atexit
import copy
import functools
import logging
import math
import os
import socket
import threading
import warnings
import weakref
from typing import Any, Callable, Dict, Generic, Iterable, List, NamedTuple, Optional, Set, Tuple, Type, Union, cast

from . import _clock as clock
from ._connection import connections, display_name, program_name, proxy_advice, timed_out
from ._errors import (
    ConnectionError, ERROR_CLASSES, LockBusyError, LockError, LockLostError, Message, NoSessionError,
    as_timeout, invalid, is_interrupt, sentence, session_ended,
)
from ._held import TrackedLock
from ._lease import lease_session
from ._lock import BaseLock, release_quietly
from ._nesting import (
    LockT, PRIORITY_MAX, Section, enclosing_fields, find_shareable, guard_wait, has_hold_options, is_used_by_thread,
    own_lock_wait, share_enclosing, share_explicitly,
)
from ._options import Duration, Names, check_options, to_fields, to_names, to_seconds
from ._process import Process, begin_child
from ._requests import QUEUE_POSITION_LOST
from ._resolver import lookups
from ._route import Route, find_received_route, find_route, parse_servers
from ._session import Session, State
from ._waiting import Steps, begin_exit, exit_daemon_thread, io_threads, run, sleep

FAILOVER_SECONDS = 15.0  # as long as the default of a Kubernetes Lease
FAILOVER_SECONDS_MIN = 1.5
RENEWALS_PER_FAILOVER = 15
TERM_SECONDS_MIN = 1.0  # prevents a busy loop if a leader's work returns immediately
CAMPAIGN_WARNING_SECONDS = 60.0  # limits the warnings during an outage
DEFAULT_SCOPE = object()  # shared by the temporary clients of the `lock` functions, so that their blocks nest
_PERMANENT_CODES = {"BAD_REQUEST", "DENIED", "UNAUTHENTICATED", "UNSUPPORTED", "DEADLOCK"}  # end a campaign


class _Settings(NamedTuple):
    """The arguments that a pickled client keeps."""

    urls: Tuple[str, ...]  # empty for the default servers
    prefix: str
    name: Optional[str]
    host: Optional[str]
    grace: Optional[float]  # None for the server's default
    connect_timeout: float
    ca_file: Optional[str]
    needs_key: bool  # whether the application has passed an access key, which is never pickled


class BaseClient(Generic[LockT]):
    """
    The part of a client that the synchronous and asyncio interfaces share. A client has one current session,
    and opens a new session when a request finds that it has ended.
    """

    _lock_class: Type[LockT]
    _own_route: Optional[Route] = None  # None until `_find_route` has been called
    _test_route: Optional[Route] = None  # replaces the route of every client; see _redirect.py

    def __init__(
        self,
        servers: Union[str, Iterable[str], None] = None,
        *,
        prefix: str = "",
        name: Optional[str] = None,
        host: Optional[str] = None,
        access_key: Union[str, Callable[[], Optional[str]], None] = None,
        ca_file: Optional[str] = None,
        grace: Optional[Duration] = None,
        connect_timeout: Duration = 10,
    ) -> None:
        addresses = None if servers is None else parse_servers(servers)
        if not isinstance(prefix, str):
            raise TypeError(f"prefix must be a str, got {type(prefix).__name__}.")
        settings = _Settings(
            tuple(address.geturl() for address in addresses or ()), prefix, name, host,
            None if grace is None else to_seconds("grace", grace), to_seconds("connect_timeout", connect_timeout),
            ca_file, needs_key=bool(access_key),
        )
        self._set_up(settings, functools.partial(find_route, addresses, access_key, ca_file))
        # The pytest fixture changes the environment, so a client that outlives its test reads it only afterwards.
        if self._test_route is None:
            self._own_route = self._find_route()
        self._on_created()

    def _set_up(self, settings: _Settings, find: Callable[[], Route]) -> None:
        self._settings = settings
        self._find_route = find
        self._name = display_name(program_name()) if settings.name is None else settings.name
        self._host = display_name(socket.gethostname()) if settings.host is None else settings.host
        self._grace = settings.grace
        self._prefix = settings.prefix
        self._scope = object()  # only blocks with the same scope count as nested
        self._connect_timeout = settings.connect_timeout
        self._is_closed = False
        # During the first connect, other exceptions (from the access key callback, say) propagate to the
        # caller.
        self._retryable: Tuple[Type[Exception], ...] = (OSError, LockError, ValueError)
        self._reset()

    def __reduce__(self) -> Tuple[Any, ...]:
        settings = self._settings
        if self._test_route is not None:
            settings = settings._replace(urls=self._test_route.urls, ca_file=None, needs_key=False)
        return _receive, (type(self), settings._replace(urls=settings.urls or self._route.urls))

    @property
    def _route(self) -> Route:
        """The route for new sessions."""
        if route := self._test_route or self._own_route:
            return route
        self._own_route = self._find_route()
        return self._own_route

    def _reset(self) -> None:
        self._sessions: Set[Session] = set()
        self._forks: Dict[Tuple[float, Route], BaseClient[LockT]] = {}  # by grace period and this client's route
        self._opening = threading.RLock()
        _clients.add(self)

    def _on_created(self) -> None:
        """Lets `connect` open a session in its constructor."""

    def _fork(self, grace: float) -> BaseClient[LockT]:
        """Returns the client with the same settings that has this grace period. It closes with this one."""
        key = grace, self._route
        if key in self._forks:
            return self._forks[key]
        fork = object.__new__(type(self))
        vars(fork).update(vars(self))
        fork._grace = grace
        fork._own_route = route = copy.copy(self._route)
        fork._reset()
        if current := self._current():
            address = current.connector.address
            route.servers = [address, *(one for one in route.servers if one != address)]
        fork = self._forks.setdefault(key, fork)  # Another thread may have been faster.
        fork._is_closed = self._is_closed
        return fork

    def _candidate(self, failover: Duration) -> Tuple[BaseClient[LockT], Message]:
        """
        Returns the client and the lock options for an election. Leadership outlasts an outage only as long as
        its session does, so it gets a session with a fitting grace period.
        """
        seconds = to_seconds("failover", failover)
        if seconds < FAILOVER_SECONDS_MIN:
            raise invalid(f"Invalid failover={failover!r}: expected at least {FAILOVER_SECONDS_MIN} s.")
        renew_every = seconds / RENEWALS_PER_FAILOVER
        ttl = seconds - renew_every
        return self._fork(0 if self._grace == 0 else ttl), {"ttl": ttl, "renew_every": renew_every}

    def _lease_request(
        self, process: Process, op: str, fields: Message, on_repeat: Callable[[], object] = lambda: None
    ) -> Steps[Message]:
        """Sends a lease request for `process`, again if its session ends. Calls `on_repeat` if it was sent twice."""
        while True:
            session = yield from lease_session(process, fields.get("name", ""), self._any_session())
            resumes = session.resumes
            try:
                return (yield from session.request(op, fields, offline_timeout=self._offline_timeout()))
            except LockError as error:
                if is_interrupt(error):
                    raise
                is_session_lost = isinstance(error, NoSessionError) and session.end is not None
                if is_session_lost or session.resumes > resumes:
                    on_repeat()
                if error.code == "STALE_TOKEN":
                    raise LockLostError(str(error), error.code) from None
                if not is_session_lost or self._is_closed:
                    raise
            yield from sleep(clock.backoff(0))

    def _start_closing(self) -> List[Session]:
        """Starts closing the client and its forks, and returns their sessions."""
        self._is_closed = True
        sessions = list(self._sessions)
        for session in sessions:
            session.start_closing()
        return sessions + [session for fork in list(self._forks.values()) for session in fork._start_closing()]

    def _lock_factory(self, options: Message) -> Callable[[Session, Message, Message, float], LockT]:
        """Validates the callbacks in `options`, and returns the constructor for this interface's locks."""
        raise NotImplementedError

    def _open(self, stacklevel: int) -> Steps[None]:
        given = (yield from self._session()).hello.get("grace", 0)
        if self._grace is not None and given < round(self._grace * 1000):
            text = f"The server reduced the grace period from {self._grace:g} s to {given / 1000:g} s."
            warnings.warn(text, stacklevel=stacklevel)

    def _offline_timeout(self) -> float:
        return max(self._connect_timeout, 0.1)

    def _request(self, op: str, fields: Message) -> Steps[Message]:
        if op in ("release", "cancel", "convert", "renew"):
            raise invalid(f"raw_request() does not support {op}. Use the Lock methods or close().")
        session = yield from self._any_session()
        return (yield from session.request(op, fields, offline_timeout=self._offline_timeout()))

    def _any_session(self) -> Steps[Session]:
        # A draining daemon rejects new sessions but still serves sessions that hold locks.
        serving = (one for one in list(self._sessions) if one.end is None and not one.is_closing)
        holding = next((one for one in serving if one.locks.by_id and one.connector.route is self._route), None)
        return holding if holding is not None and self._current() is None else (yield from self._session())

    def _jobs(self, prefix: str) -> Steps[List[Message]]:
        jobs: List[Message] = []
        page: Message = {"next": ""}
        while page["next"] is not None:
            page = yield from self._request("jobs", {"prefix": prefix, "after": page["next"]})
            jobs += page["jobs"]
        return jobs

    def _leader(self, name: str) -> Steps[Optional[Message]]:
        report = yield from self._request("who", {"name": name})
        for party in report["held"]:
            if party["mode"] == "EX":
                leader = {key: party.get(key) for key in ("token", "since", "client")}
                return {**leader, "value": party.get("reason")}
        return None

    def _enter(
        self, names: Names, section: Section[LockT], reentrant: bool, within: Optional[LockT], **options: Any
    ) -> Steps[LockT]:
        """Starts a `lock()` block, with a new lock or with that of another block."""
        names = to_names(names)
        if within is not None:
            self._validate(options)
            return share_explicitly(section, self._scope, self._lock_class, within, names, options)
        shareable = find_shareable(self._scope, self._lock_class, reentrant, names, options)
        if shareable:
            return (yield from self._share_or_acquire(names, section, shareable, reentrant, options))
        lock = yield from self._acquire(names, section.taken, **options)
        section.enter(lock)
        return lock

    def _share_or_acquire(
        self, names: List[str], section: Section[LockT], shareable: List[Tuple[Section[LockT], LockT]],
        reentrant: bool, options: Message,
    ) -> Steps[LockT]:
        """Starts a block under an enclosing lock, unless a new lock is better and can be had in time."""
        self._validate(options)
        wait = options.pop("wait", None)
        wait = None if wait is None else to_seconds("wait", wait)
        first_wait = own_lock_wait(*shareable[0], options)
        if first_wait is not None:
            first_wait, start = first_wait if wait is None else min(first_wait, wait), clock.now()
            try:
                lock = yield from self._wait_for_lock(names, section.taken, first_wait, dict(options))
                section.enter(lock)
                return lock
            # The caller did not choose this short wait, so an outage must not fail the request either.
            except (LockBusyError, ConnectionError) as error:
                shareable = [(outer, lock) for outer, lock in shareable if outer in lock._sections]
                if is_interrupt(error) or section.taken or (not shareable and wait == first_wait):
                    raise
            wait = wait and max(start + wait - clock.now(), 0.001)
        if shareable and has_hold_options(options) and not (reentrant and shareable[0][0].is_callers()):
            own = yield from self._pass_waiters(names, section, shareable[0][1], options)
            if own is not None:
                return own
        shared = share_enclosing(section, shareable)
        if shared is not None:
            return shared
        lock = yield from self._acquire(names, section.taken, wait=wait, **options)
        section.enter(lock)
        return lock

    def _pass_waiters(
        self, names: List[str], section: Section[LockT], outer: LockT, options: Message
    ) -> Steps[Optional[LockT]]:
        """Tries to start a block with its own lock, ahead of the requests that wait for `outer`."""
        try:
            lock = yield from self._wait_for_lock(names, section.taken, 0, {**options, "priority": PRIORITY_MAX})
        except (LockBusyError, ConnectionError) as error:
            if is_interrupt(error) or section.taken:
                raise
            return None
        lock._passed_for = outer._passed_for or outer
        section.enter(lock)
        return lock

    def _validate(self, options: Message) -> None:
        """Validates a request that the server may never see, because it can share a lock."""
        to_fields(**options)
        self._lock_factory(options)

    def _finished_clients(self, section: Section[LockT]) -> List[BaseClient[Any]]:
        """
        Returns the temporary clients to close after a block of the `lock` functions. Closing a client ends its
        lock, so that is left to the last block that shares the lock.
        """
        if section.has_passed_on:
            return []
        return list({self, *(cast(BaseClient[Any], lock._session._client) for lock in section.taken)})

    def _campaign(self, name: str, taken: List[LockT], **options: Any) -> Steps[Optional[LockT]]:
        """Waits for leadership, retrying through outages. Returns None once the client is closed."""
        failures, warn_at = 0, -math.inf
        while not self._is_closed:
            try:
                return (yield from self._acquire(name, taken, kind="leader", **options))
            except LockError as error:
                if error.code in _PERMANENT_CODES or is_interrupt(error):
                    raise
                if clock.now() >= warn_at and not self._is_closed:
                    warn_at = clock.now() + CAMPAIGN_WARNING_SECONDS
                    logging.getLogger("distrilock").warning('Cannot campaign for "%s", retrying: %s', name, error)
            yield from release_quietly(taken)
            taken.clear()
            yield from sleep(clock.backoff(failures))
            failures += 1
        return None

    def _acquire(self, names: Names, taken: List[LockT], **options: Any) -> Steps[LockT]:
        """Appends each grant to `taken` on arrival, so that the caller can release it after any interrupt."""
        check_options(options.keys() - {"renew_every"})
        wait = options.pop("wait", None)
        wait = None if wait is None else to_seconds("wait", wait)
        names = to_names(names)
        acquiring = self._wait_for_lock(names, taken, wait, options)
        if wait == 0:
            return (yield from acquiring)
        return (yield from guard_wait(self._scope, self._lock_class, names, options, acquiring))

    def _wait_for_lock(
        self, names: List[str], taken: List[LockT], wait: Optional[float], options: Message
    ) -> Steps[LockT]:
        until = math.inf if wait is None else clock.now() + wait
        renew_every = options.pop("renew_every", math.inf)
        fields = to_fields(**options)
        if len(names) == 1 and options.get("any") is None:
            fields["name"] = names[0]
        else:
            fields["names"] = names
        create_lock = self._lock_factory(options)
        for key in ("ttl", "max_hold"):
            if options.get(key):
                options[key] = to_seconds(key, options[key])
        options["renew_every"] = renew_every
        if options.get("on_yield"):
            fields["yield"] = True

        def on_grant(session: Session, grant: Message, sent: float) -> None:
            taken.append(create_lock(session, options, grant, sent))

        has_failed_over, failures = False, 0
        deadline = clock.now() + clock.RESPONSE_SECONDS if wait == 0 else until
        while True:
            session = yield from self._session(deadline, is_try=wait == 0)
            left = None if wait is None else max(until - clock.now(), 0)
            granted = functools.partial(on_grant, session)
            try:
                yield from session.request("acquire", {**fields, **enclosing_fields(session)}, left, granted)
                yield from taken[-1]._confirm(until)
                return taken[-1]
            except LockBusyError as error:
                if wait and error.code == "BUSY" and not is_interrupt(error):
                    raise as_timeout(error, str(error)) from error
                raise
            except LockError as error:
                if is_interrupt(error):
                    raise
                # The store outage that ended the previous session may be ongoing, so keep retrying.
                if has_failed_over and error.code == "STORE_UNAVAILABLE" and not taken and clock.now() < until:
                    yield from sleep(min(clock.backoff(failures), until - clock.now()))
                    failures += 1
                    continue
                # Three other failures are retried. First, the server is draining.
                session.is_draining |= error.code == "DRAINING"
                # Second, the request ended while the client was disconnected, and its response was lost [P-25].
                is_response_lost = error.code == "NOT_HELD" and not taken
                # Third, the session has ended (after a process stall, say), along with any lock just granted.
                has_expired = session.end is not None or clock.now() >= session.heartbeat.alive_until
                is_unconfirmed = bool(taken) and error.code == "STORE_UNAVAILABLE"
                is_session_lost = has_expired and (
                    is_unconfirmed or isinstance(error, (NoSessionError, LockLostError))
                )
                if self._is_closed or not (session.is_draining or is_session_lost or is_response_lost):
                    raise
                if options.get("supersede"):
                    raise ConnectionError(QUEUE_POSITION_LOST, "UNREACHABLE") from error
                if is_session_lost and not has_failed_over and clock.now() > until + clock.RESPONSE_SECONDS:
                    # The process stalled, so allow one final attempt.
                    deadline = clock.now() + clock.RESPONSE_SECONDS
                if clock.now() >= deadline:
                    raise ConnectionError(str(error), "UNREACHABLE") from error
                if is_session_lost:
                    taken.clear()
                has_failed_over |= not is_response_lost
            # Add jitter, so that the clients of a failed server do not all retry together.
            yield from sleep(clock.backoff(0))

    def _current(self) -> Optional[Session]:
        """Returns the session for new requests, skipping draining sessions, which only keep their locks."""
        for session in list(self._sessions):
            if session.end is None and not session.is_draining and session.connector.route is self._route:
                return session
            if session.end is not None and not session._thread.is_alive():
                self._sessions.discard(session)
        return None

    def _session(self, until: float = math.inf, is_try: bool = False) -> Steps[Session]:
        """
        Returns the session for new requests, opening one if necessary. Connecting continues in the background
        after `until`, so that a later caller can use the session. With `is_try`, fails as soon as every
        server has failed, even if the session is trying to resume.
        """
        if self._is_closed:
            exit_daemon_thread()
            raise session_ended("the client was closed")
        current = self._current()
        if current is not None and current.state is State.OPEN and current.opened.is_open:
            self._retryable = (Exception,)
            return current
        self._connect_until = clock.now() + self._offline_timeout()
        with self._opening:
            session = self._current() or Session(self)
        timeout = max(min(until, self._connect_until) - clock.now(), 0.1)
        yield from (session.tried if is_try else session.opened).wait(timeout)
        servers = session.connector.route.servers
        errors = dict(session.connector.failures)  # The I/O thread clears them when it connects.
        if session.hello and not (is_try and errors.keys() >= set(servers)):
            self._retryable = (Exception,)
            return session
        if self._is_closed:
            raise session_ended("the client was closed")
        failures = [errors.get(one) or timed_out(one) for one in servers]
        for last in failures:
            if not isinstance(last, self._retryable):
                raise last
        text = "; ".join(f"{server.geturl()}: {error}" for server, error in zip(servers, failures))
        # A rejection from one server is more informative than another server being unreachable.
        rejections = [one for one in failures if isinstance(one, LockError)]
        cause = min(rejections, key=lambda one: one.code != "STORE_MISMATCH", default=last)
        code = cause.code if isinstance(cause, LockError) and cause.code != "TIMEOUT" else "UNREACHABLE"
        if code == "UNREACHABLE":
            text += proxy_advice(servers)
        raise ERROR_CLASSES.get(code, NoSessionError)(sentence(f"Cannot connect to {text}"), code) from cause


_clients: weakref.WeakSet[BaseClient[Any]] = weakref.WeakSet()
_received: Dict[Tuple[type, _Settings], BaseClient[Any]] = {}  # the unpickled clients
_disowned: list[socket.socket] = []  # sockets inherited from the parent process


def _receive(kind: Type[BaseClient[Any]], settings: _Settings) -> BaseClient[Any]:
    """
    Unpickles a client. A worker receives it again with every task, and reuses the first one and its session.
    Credentials are looked up on first use, because an error during unpickling would break a process pool.
    """
    key = kind, settings
    if key in _received and _received[key]._is_closed:
        _received.pop(key, None)
    if client := _received.get(key):
        return client
    client = object.__new__(kind)
    find = functools.partial(find_received_route, parse_servers(settings.urls), settings.needs_key, settings.ca_file)
    client._set_up(settings, find)
    return _received.setdefault(key, client)  # Another thread may have been faster.


def end_term(lock: BaseLock) -> None:
    """Keeps a child that a leader has forked, and that has returned from the leader's work, from campaigning."""
    lock._process.check(f'The election for "{lock.name}"', "End a forked child with sys.exit() or os._exit().")


def close_clients(clients: List[BaseClient[Any]], is_callers: Callable[[TrackedLock], bool]) -> Steps[List[Session]]:
    """
    Closes clients concurrently, so that timeouts do not add up. `is_callers` selects the locks whose work cannot
    stop before the caller returns.
    """
    sessions = [session for client in clients for session in client._start_closing()]
    for session in sessions:
        yield from session.close(is_callers)
    return sessions


def _close_all() -> None:
    begin_exit()
    clients = list(_clients)
    # Unlike the blocks of daemon threads, this thread's suspended generators and tasks will never continue.
    for session in [session for client in clients for session in list(client._sessions)]:
        for lock in filter(is_used_by_thread, list(session.work.in_use)):
            session.stop_work(lock)
    for session in run(close_clients(clients, is_used_by_thread)):
        session.join()


def _disown_all() -> None:
    begin_child()
    # Finalizers that run during this function must not wait for a response.
    io_threads.add(threading.get_ident())
    for client in list(_clients):
        client._opening = threading.RLock()
        for session in list(client._sessions):
            session.disown()
    io_threads.clear()
    lookups.clear()  # Their threads do not exist in the child.
    # Close the inherited sockets but keep their descriptor numbers in use, because gevent may be polling
    # them.
    with socket.socket() as other:
        for connection in list(connections):
            if connection.fileno() >= 0:
                os.dup2(other.fileno(), connection.fileno(), inheritable=False)
    # The child may reuse these descriptor numbers, so later forks and garbage collection must not touch them.
    _disowned.extend(connections)
    connections.clear()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
