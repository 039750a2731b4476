"""
Looks up host names so that slow DNS costs no lock. A silent name server delays each lookup by 5 s or more.
Connection attempts therefore share a running lookup, and use the previous addresses while it is slow or failing.
"""
from __future__ import annotations

import ipaddress
import socket
import threading
from typing import Any, Dict, Optional, Sequence, Tuple

from ._waiting import Latch, start_threads

SLOW_LOOKUP_SECONDS = 0.25  # how long to wait for a lookup if the host's previous addresses are known

Endpoint = Tuple[str, int]  # a host and a port
Addresses = Sequence[Tuple[Any, ...]]  # as from socket.getaddrinfo

_known: Dict[Endpoint, Addresses] = {}
lookups: Dict[Endpoint, _Lookup] = {}  # those that are running


def resolve(endpoint: Endpoint) -> Addresses:
    """Returns at least one address, or raises an OSError that names DNS. Blocks without a limit."""
    if _is_ip_address(endpoint[0]):
        return socket.getaddrinfo(*endpoint, 0, socket.SOCK_STREAM)
    new = _Lookup(endpoint)
    lookup = lookups.setdefault(endpoint, new)
    if lookup is new:
        try:
            start_threads(lookup)
        except RuntimeError as error:  # The process has too many threads.
            lookup.finish(error)
    lookup.done.block(SLOW_LOOKUP_SECONDS if endpoint in _known else -1)
    if addresses := _known.get(endpoint):
        return addresses
    raise OSError(f"the DNS lookup failed: {lookup.error or 'no response'}") from lookup.error


def is_waiting_for_dns(endpoint: Endpoint) -> bool:
    return endpoint in lookups and endpoint not in _known


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class _Lookup(threading.Thread):
    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(name="distrilock-dns", daemon=True)
        self.done = Latch()
        self.error: Optional[Exception] = None
        self._endpoint = endpoint

    def run(self) -> None:
        try:
            _known[self._endpoint] = socket.getaddrinfo(*self._endpoint, 0, socket.SOCK_STREAM)
        except Exception as error:
            # If the name is gone, its previous address may now belong to another host.
            if isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME:
                _known.pop(self._endpoint, None)
            self.finish(error)
        else:
            self.finish(None)

    def finish(self, error: Optional[Exception]) -> None:
        self.error = error
        lookups.pop(self._endpoint, None)
        self.done.open()
