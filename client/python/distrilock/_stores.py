"""
Notices when a client's addresses lead to different stores, each of which would grant the same lock [P-185].
docs/internals/design/clients.md explains the rules, which all clients share.
"""
from __future__ import annotations

from typing import Dict, NamedTuple, Optional

from ._errors import NoSessionError

CONFIRMATIONS = 8  # how many times in a row an address must report a store that has come back


class _Sighting(NamedTuple):
    store_id: str
    former_id: Optional[str] = None  # the store that the address had before
    doubts: int = 0  # the confirmations that are still missing


class KnownStores:
    """
    The latest store of each address. An address that does not respond keeps its entry.

    Sessions share it without a mutex, which a forked child could inherit in the locked state. Each writes its
    entry before it reads the others, so at least one of two concurrent sessions sees a mismatch.
    """

    def __init__(self) -> None:
        self._sightings: Dict[str, _Sighting] = {}

    def meet(self, address: str, store_id: Optional[str]) -> Optional[NoSessionError]:
        """Records a hello response, and returns an error if a new session at that address must not be used."""
        if store_id is None:
            return None
        last = self._sightings.get(address, _Sighting(store_id))
        if last.store_id == store_id:
            sighting = last._replace(doubts=max(last.doubts - 1, 0))
        else:
            # A replaced store stays away. One that comes back is probably behind a load balancer, beside the other.
            sighting = _Sighting(store_id, last.store_id, CONFIRMATIONS if last.former_id == store_id else 0)
        self._sightings[address] = sighting
        for other, seen in self._sightings.copy().items():
            if seen.store_id != store_id:
                return _mismatch(f"{other} and {address}")
        return _mismatch(f"the servers behind {address}") if sighting.doubts else None


def _mismatch(servers: str) -> NoSessionError:
    return NoSessionError(
        f"{servers} do not share a store, and could grant the same lock twice. "
        "Start all servers on one store, or correct the client's addresses and restart it",
        "STORE_MISMATCH",
    )
