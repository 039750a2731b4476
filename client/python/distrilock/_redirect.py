"""
Sends every client of this process to a test server. The pytest fixture in distrilock-server is the only user.

Sessions that were opened earlier get no new requests meanwhile. They keep their locks, because a fixture with a wider
scope may hold a real lock for the whole test run.
"""
from __future__ import annotations

import functools
import time
from typing import Callable, List

from . import _clock as clock
from ._client import BaseClient, _clients
from ._errors import LockError, NoSessionError, ignoring
from ._route import Route, parse_servers
from ._session import Session, State
from ._waiting import run

_WAIT_SECONDS_MAX = 10.0
_POLL_SECONDS = 0.0005


class Redirect:
    """Applies from its creation until `end`."""

    def __init__(self, url: str) -> None:
        self._route = BaseClient._test_route = Route(parse_servers(url))

    def end(self) -> None:
        """Stops what the test has left running, which would otherwise continue on the client's own servers."""
        try:
            for client in list(_clients):
                for key in [key for key in list(client._forks) if key[1] is self._route]:
                    client._forks.pop(key)._start_closing()  # Ends an election.
            # Clients do not retry a request that fails with this code.
            error = LockError("The test that used the distrilock_server fixture has ended.", "UNSUPPORTED")
            sessions = self._sessions()
            for session in sessions:
                session.run(functools.partial(session.finish, error))
            self._wait_while(lambda session: session in sessions)
        finally:
            BaseClient._test_route = None

    def synchronize(self) -> None:
        """Returns once the server and the connected clients have each handled what the other has sent so far."""
        for session in self._sessions():
            if session.state is State.OPEN:
                with ignoring(NoSessionError):
                    run(session.request("ping", {}, offline_timeout=clock.RESPONSE_SECONDS))

    def await_disconnects(self) -> None:
        self._wait_while(lambda session: session.state is State.OPEN)

    def await_reconnects(self) -> None:
        """Returns once each session has connected or ended."""
        self._wait_while(lambda session: session.state is not State.OPEN)

    def _sessions(self) -> List[Session]:
        sessions = [session for client in list(_clients) for session in list(client._sessions)]
        return [session for session in sessions if session.connector.route is self._route and session.end is None]

    def _wait_while(self, is_pending: Callable[[Session], bool]) -> None:
        until = clock.now() + _WAIT_SECONDS_MAX
        while any(map(is_pending, self._sessions())):
            if clock.now() >= until:
                raise TimeoutError(f"A client has not reacted to the test server within {_WAIT_SECONDS_MAX:g} s.")
            time.sleep(_POLL_SECONDS)
