"""Finds a server that accepts a session's hello, for a new session or for a resume."""
from __future__ import annotations

import builtins
import contextlib
import json
import socket
import ssl
import threading
from typing import Callable, Dict, List, Optional, Protocol, Tuple, Type
from urllib.parse import SplitResult

from . import _clock as clock
from ._connection import dial
from ._errors import ConnectionError, LockError, Message, from_response, session_ended
from ._heartbeat import Heartbeat
from ._options import to_fields
from ._requests import PendingRequests, Request
from ._route import Route
from ._waiting import Latch, start_threads
from ._wire import BLOCKED, BYE, READ_BYTES, Wire


_NETWORK_ERRORS = (builtins.ConnectionError, TimeoutError, socket.timeout)
# Connection errors for which retrying cannot help.
_PERMANENT_ERRORS = {
    "UNSUPPORTED", "UNAUTHENTICATED", "DENIED", "BAD_REQUEST",
    ssl.SSLCertVerificationError, FileNotFoundError,
}


class ConnectionSettings(Protocol):
    """The settings and connection state that a client shares with its sessions."""

    _connect_timeout: float
    _connect_until: float
    _retryable: Tuple[Type[Exception], ...]
    _is_closed: bool

    @property
    def _route(self) -> Route: ...


class ConnectingSession(Protocol):
    """What a connector needs from its session."""

    hello: Message
    end: Optional[LockError]
    tried: Latch
    heartbeat: Heartbeat
    requests: PendingRequests

    def run(self, call: Callable[[], object]) -> None: ...
    def run_timers(self) -> None: ...
    def idle(self, until: float, connection: Optional[socket.socket] = None) -> None: ...
    def needs_resume(self) -> bool: ...
    def attach(self, wire: Wire, response: Message, sent: float) -> None: ...
    def finish(self, error: LockError, is_expiry: bool = True) -> None: ...


class Connector:
    """Knows a session's server, and why the others have failed. Runs in the I/O thread."""

    def __init__(self, client: ConnectionSettings) -> None:
        self.route = client._route
        self.address = self.route.servers[0]  # the server of the latest connection
        self.failures: Dict[SplitResult, Exception] = {}  # connection errors by server
        self.early_release: Optional[bool] = None  # as in the first hello, and repeated in a resume [P-200]
        self._client = client

    def is_unreachable(self) -> bool:
        """Whether every server has failed since the session last had a connection. Thread-safe."""
        return all(server in self.failures for server in self.route.servers)

    def refusal(self) -> Optional[str]:
        """
        Describes why resuming failed, or returns None if the servers were just unreachable. Thread-safe.
        """
        failures = list(self.failures.items())
        informative = [one for one in failures if isinstance(one[1], LockError)] or [
            one for one in failures if not isinstance(one[1], _NETWORK_ERRORS)
        ]
        return next((f"{server.geturl()}: {error}" for server, error in reversed(informative)), None)

    def connect(self, session: ConnectingSession, fields: Message, cause: Optional[Exception] = None) -> None:
        """
        Tries the servers until one accepts the hello. Opens a new session, or resumes the session if `cause`
        (the disconnect error) is given. Ends the session on failure.
        """
        client = self._client
        addresses = [self.address, *(one for one in self.route.servers if one != self.address)]
        if session.hello and clock.now() >= session.heartbeat.silent_at:
            addresses.append(addresses.pop(0))  # Try the server that timed out last.
        attempts: List[_Attempt] = []
        count, next_at, slow_timeout = 0, 0.0, 0.0
        try:
            while True:
                session.run_timers()
                until = client._connect_until if cause is None else session.heartbeat.alive_until
                is_needed = not client._is_closed if cause is None else session.needs_resume()
                if not is_needed or clock.now() >= until:
                    session.finish(session_ended(str(cause or "no server was reached")))
                if session.end is not None:
                    return
                attempt = next((one for one in attempts if one.is_over), None)
                if attempt is not None:
                    attempts.remove(attempt)
                    try:
                        return self._handshake(session, attempt, fields)
                    except Exception as error:  # The access key callback can raise anything.
                        # Each hello cancels the previous one, so double the timeout to let a slow server
                        # finish.
                        if session.hello and isinstance(error, TimeoutError) and error is not attempt.error:
                            slow_timeout = 2 * attempt.timeout
                        attempt.abandon()
                        if self._is_final(attempt.address, error, is_resume=bool(session.hello)):
                            # Not an expiry: a kick, for example.
                            session.finish(session_ended(str(error)), is_expiry=False)
                        if self.is_unreachable():
                            session.tried.open()
                        rounds, position = divmod(count, len(addresses))
                        next_at = clock.now() + (0 if position else clock.backoff(rounds - 1))
                elif clock.now() < next_at:
                    session.idle(min(next_at, until))
                else:
                    timeout = self._timeout(session, count, len(addresses), until - clock.now(), slow_timeout)
                    attempt = _Attempt(self.route, session, addresses[count % len(addresses)], timeout)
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

    def _timeout(self, session: ConnectingSession, count: int, servers: int, left: float, slow_timeout: float) -> float:
        """Returns the timeout of the attempt that follows `count` others, when `left` seconds remain."""
        # Divide the remaining time between the servers. A slow attempt continues in parallel.
        share = left / (servers + 1)
        if not session.hello and count == servers - 1:
            # Give the last server longer, because it delays the rejection of an invalid access key.
            share = max(share, min(clock.HEAD_START_SECONDS, left))
        if session.hello and servers == 1:  # A balancer sends the next attempt to another daemon.
            share = min(share, clock.HEAD_START_SECONDS)
        return max(min(share, self._client._connect_timeout), min(slow_timeout, left * 2 / 3))

    def _is_final(self, address: SplitResult, error: Exception, is_resume: bool) -> bool:
        """Records a connection error and returns whether to stop retrying."""
        # Keep a server's rejection, which is more informative than a later timeout.
        if isinstance(error, LockError) or not isinstance(self.failures.get(address), LockError):
            self.failures[address] = error
        if is_resume:
            return getattr(error, "code", "") == "SESSION_GONE"  # final from any daemon [P-15]
        # A client that has connected before keeps retrying, because its key may be mid-rotation or a proxy
        # may be responding. Only UNSUPPORTED from the server itself is then final; errors from `dial` have a
        # cause.
        is_new = self._client._retryable != (Exception,)
        failures = [one for one in self.failures.values() if is_new or one.__cause__ is None]
        permanent = _PERMANENT_ERRORS if is_new else {"UNSUPPORTED"}
        codes = [getattr(one, "code", type(one)) for one in failures]
        is_everywhere = len(codes) == len(set(self.route.servers))
        return not isinstance(error, self._client._retryable) or (is_everywhere and permanent.issuperset(codes))

    def _handshake(self, session: ConnectingSession, attempt: _Attempt, fields: Message) -> None:
        """Performs the hello handshake on a new connection."""
        # The handshake blocks other attempts. A resume still gets the full timeout, because the next
        # hello would cancel this one.
        connection = attempt.connection
        until = clock.now() + (attempt.timeout if session.hello else attempt.head_start)
        if connection is None:
            raise attempt.error or OSError("no connection")
        hello = Request("hello", {"version": 1, **to_fields(access_key=attempt.key), **fields})
        session.requests.number(hello)
        connection.sendall(hello.frame())
        line, _, rest = _read_line(session, connection, until).partition(b"\n")
        try:
            response = json.loads(line)
            refusal = None if response["ok"] else from_response(response["error"])
        except (ValueError, KeyError, TypeError):
            raise ValueError("the server does not speak this protocol") from None
        if refusal:
            raise refusal
        # Prefer a server whose store is available [P-106]. From the second round on, accept any server.
        needs_store = not session.hello and len(self.route.servers) > 1 and attempt.address not in self.failures
        mismatch = self.route.stores.meet(attempt.address.geturl(), response.get("storeId"))
        # A resume cannot change stores, so the session continues whatever other addresses have.
        if (mismatch and not session.hello) or (needs_store and response.get("storeUnavailable")):
            connection.sendall(BYE)
            raise mismatch or ConnectionError("the server's store is unavailable", "STORE_UNAVAILABLE")
        self.address, self.early_release = attempt.address, fields.get("earlyRelease")
        self.failures.clear()
        if not session.hello:
            # Rotate the list, so that a new session starts with the next server.
            servers = self.route.servers
            index = servers.index(self.address) + 1
            self.route.servers = servers[index:] + servers[:index]
        session.attach(Wire(connection, rest), response, hello.sent)


def _read_line(session: ConnectingSession, connection: socket.socket, until: float) -> bytes:
    """Returns at least one line. The session's calls and timers run meanwhile."""
    data = b""
    while b"\n" not in data:
        try:
            more = connection.recv(READ_BYTES)
            if not more:
                raise ConnectionResetError("the server closed the connection")
            data += more
        except BLOCKED:
            if session.end is not None or clock.now() >= until:
                raise session.end or TimeoutError("response timed out") from None
            session.idle(until, connection)
    if session.end is not None:
        raise session.end
    return data


class _Attempt(threading.Thread):
    """
    Fetches the access key and connects in a separate thread. Key callbacks and DNS lookups have no timeout,
    and must not stop the I/O thread from reporting lost locks.
    """

    def __init__(self, route: Route, session: ConnectingSession, address: SplitResult, timeout: float) -> None:
        super().__init__(name="distrilock-hello", daemon=True)
        self.address = address
        self.timeout = max(timeout, 0.001)  # applies to connecting, and again to the hello
        self.head_start = self.timeout  # how long before the next server is tried
        self.is_over = self.is_abandoned = False
        self.error: Optional[Exception] = None
        self.key: Optional[str] = None
        self.connection: Optional[socket.socket] = None
        self._route = route
        self._session = session

    def run(self) -> None:
        route = self._route
        try:
            try:
                key = route.access_key() if callable(route.access_key) else route.access_key
            except LockError as error:  # Its code would be mistaken for the server's response.
                raise OSError(str(error)) from error
            if not isinstance(key, (str, type(None))):
                raise TypeError(f"access_key must be a str, got {type(key).__name__}.")
            self.key = key and key.strip()
            self.connection = dial(self.address, self.timeout, route.tls)
            self.connection.setblocking(False)
        except Exception as error:
            self.error = error
        self.is_over = True
        if self.is_abandoned:
            self.abandon()
        self._session.run(lambda: None)  # Wake the I/O thread.

    def abandon(self) -> None:
        """Closes the connection, or leaves that to the attempt's thread if it is still connecting."""
        self.is_abandoned = True
        if self.is_over and self.connection is not None:
            self.connection.close()
