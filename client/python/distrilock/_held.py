"""The locks that a session holds, and the timers that renew and expire them."""
from __future__ import annotations

import collections
import heapq
import math
from typing import Any, Callable, Deque, Dict, List, Optional, Protocol, Tuple

from . import _clock as clock
from ._errors import Message
from ._requests import Request

_STALE_TIMERS_MIN = 64  # With few locks, rebuilding the heap at every grant would cost more than it saves.


class TrackedLock(Protocol):
    """What the I/O thread needs to renew a lock, reconcile it after a resume, and report its loss."""

    name: str
    mode: str
    tokens: Dict[str, int]
    _id: int
    _renew_at: float
    _check_at: float
    _renewal: Optional[Request]
    _loss_text: Optional[str]
    _is_kept: bool
    _sections: Dict[Any, None]

    def _deadline(self) -> float: ...
    def _check_expiry(self) -> None: ...
    def _send_renewal(self) -> Request: ...
    def _released(self) -> None: ...
    def _call(self, callback: str) -> None: ...
    def _keep(self, why: str) -> None: ...
    def _lose(self, why: str, is_expiry: bool = True, reason: Optional[str] = None) -> None: ...


class HeldLocks:
    """
    Each lock has one timer, `_check_at`, in a heap. A timer may fire early, and is then set again. It must never fire
    late, so call `schedule` after anything that brings a lock's renewal or deadline forward.

    Any thread may call `forget`. Everything else runs in the I/O thread.
    """

    def __init__(self, put: Callable[[Request], None]) -> None:
        self.by_id: Dict[int, TrackedLock] = {}
        self._put = put
        self._timers: List[Tuple[float, int]] = []  # (time, id); stale unless the time is the lock's `_check_at`
        self._expired: Deque[Tuple[float, int]] = collections.deque()  # (release time, id)

    def is_empty(self) -> bool:
        """Whether no lock is held, and no expired lock is still to be released."""
        return not (self.by_id or self._expired)

    def add(self, lock: TrackedLock) -> None:
        self.by_id[lock._id] = lock
        self.schedule(lock._id)

    def forget(self, lock_id: int) -> None:
        self.by_id.pop(lock_id, None)

    def lose_all(self, why: str, is_expiry: bool = True) -> None:
        for lock in list(self.by_id.values()):
            lock._lose(why, is_expiry)

    def schedule(self, lock_id: int) -> None:
        lock = self.by_id.get(lock_id)
        if lock is not None:
            is_renewed = lock._loss_text is None or lock._is_kept
            self._set_timer(lock, min(lock._renew_at, lock._deadline()) if is_renewed else -math.inf)

    def due(self) -> float:
        """Returns when `run_timers` has work next."""
        at = self._timers[0][0] if self._timers else math.inf
        return min(at, self._expired[0][0]) if self._expired else at

    def run_timers(self, now: float, is_connected: bool) -> None:
        """Expires and renews the locks that are due. After a resume, `schedule` every lock to restart renewals."""
        while self._timers and self._timers[0][0] <= now:
            at, lock_id = heapq.heappop(self._timers)
            lock = self.by_id.get(lock_id)
            if lock is not None and lock._check_at == at:
                lock._check_at = math.inf
                self._check(lock, now, is_connected)
        while self._expired and self._expired[0][0] <= now:
            self._put(Request("release", {"lock": self._expired.popleft()[1], "expired": True}))

    def _check(self, lock: TrackedLock, now: float, is_connected: bool) -> None:
        lock._check_expiry()
        if lock._loss_text is not None and not lock._is_kept:
            # The server may still consider the lock held, so schedule a release.
            self._expired.append((now + clock.STOP_SECONDS, lock._id))
            return lock._lose(lock._loss_text)
        # Allow one renewal in flight per lock, to avoid adding load to a slow store.
        if is_connected and (lock._renewal is None or lock._renewal.settled.is_open):
            if lock._renew_at <= now:
                lock._send_renewal()
            else:
                self._set_timer(lock, lock._renew_at)
        deadline = lock._deadline()
        if deadline > now:  # A lock that is being released outlives its deadline.
            self._set_timer(lock, deadline)

    def _set_timer(self, lock: TrackedLock, at: float) -> None:
        if at >= lock._check_at:
            return
        lock._check_at = at
        heapq.heappush(self._timers, (at, lock._id))
        if len(self._timers) > 2 * len(self.by_id) + _STALE_TIMERS_MIN:
            self._timers = sorted((one._check_at, one._id) for one in list(self.by_id.values()))


def describe_loss(push: Message) -> Tuple[str, bool, Optional[str]]:
    """Returns the description of a loss, whether it was an expiry, and the reason code."""
    reason = str(push["reason"])
    description = f"{reason}: {push['why']}" if "why" in push else reason
    return description, reason in ("expired", "max-hold"), reason
