"""What the pytest fixture `distrilock_server` gives to a test."""
from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from distrilock import Duration
from distrilock._options import to_seconds
from distrilock._redirect import Redirect

from ._process import ServerProcess

__all__ = ["LockServer"]

_CREDENTIAL_VARIABLES = (
    "DISTRILOCK_ACCESS_KEY", "DISTRILOCK_ACCESS_KEY_FILE", "DISTRILOCK_CA", "DISTRILOCK_CA_FILE",
    "DISTRILOCK_CLIENT_CONFIG",
)


class LockServer:
    """
    An empty server for one test, whose fencing tokens start at 1. Its address is `url`.

        def test_lost_lock(distrilock_server):
            lock = client.acquire("invoice/42")
            distrilock_server.lose_lock("invoice/42")
            assert not lock.held

    Each method returns once the clients in this process have noticed its effect. Asynchronous tests call the methods
    without `await`.
    """

    def __init__(self, url: str, process: ServerProcess, redirect: Redirect) -> None:
        self.url = url
        self._process = process
        self._redirect = redirect

    def lose_lock(self, name: str) -> None:
        """
        Breaks the locks and leases on `name`, which must include the client's `prefix`. During an outage, holders find
        out when they reconnect. Raises LockLostError if nobody holds the name.
        """
        self._call("loseLock", name=name)

    def start_outage(self) -> None:
        """Drops all connections and refuses new ones. Locks survive for their client's grace period."""
        self._process.call("startOutage")
        self._redirect.await_disconnects()

    def end_outage(self) -> None:
        """Accepts connections again. Clients take up to a second to reconnect."""
        self._process.call("endOutage")
        self._redirect.await_reconnects()

    def advance(self, duration: Duration) -> None:
        """
        Moves the server's time forward by seconds, a timedelta or a string such as "1d".

        Leases, minimum holds, job periods, `wait` and `max_hold` run out, and so do the grace periods of disconnected
        clients. Connected clients keep their sessions and locks. Jobs also follow a clock that freezegun or
        time-machine has set, to which the advanced time is added.
        """
        self._call("advance", ms=round(to_seconds("duration", duration) * 1000))

    def _call(self, op: str, **fields: object) -> None:
        self._redirect.synchronize()  # A release may still be on its way.
        self._process.call(op, **fields)
        self._redirect.synchronize()


@contextlib.contextmanager
def _serve_test(process: ServerProcess) -> Iterator[LockServer]:
    """Points all clients at a new server."""
    url = process.call("begin")["url"]
    with contextlib.ExitStack() as stack:
        stack.callback(process.call, "end")
        redirect = Redirect(url)
        stack.callback(redirect.end)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("DISTRILOCK_SERVER", url)
        for name in _CREDENTIAL_VARIABLES:
            patch.delenv(name, raising=False)
        yield LockServer(url, process, redirect)
