"""Tracks the work that runs under a session's locks, so that closing the client does not release a lock in use."""
from __future__ import annotations

import math
import warnings
from typing import Callable, Dict

from . import _clock as clock
from ._held import TrackedLock
from ._waiting import Latch, Steps


class Work:
    """Any thread may use it."""

    def __init__(self) -> None:
        # The locks whose block or callback is running, even if they are lost. Each latch opens when it has stopped.
        self.in_use: Dict[TrackedLock, Latch] = {}
        self._stop_by = math.inf  # once the session is closing, how long to wait for `in_use`

    def set_deadline(self) -> None:
        """Starts the time that the work has to stop. Idempotent."""
        self._stop_by = min(self._stop_by, clock.now() + clock.STOP_WORK_SECONDS)

    def wait(self, is_callers: Callable[[TrackedLock], bool]) -> Steps[bool]:
        """Waits for all work but the caller's own. Returns False if some has not stopped by the deadline."""
        for lock, stopped in list(self.in_use.items()):
            if not is_callers(lock) and not (yield from stopped.wait(max(self._stop_by - clock.now(), 0))):
                return False
        return True

    def abandon(self) -> None:
        """Stops waiting for the work, and warns about each lock."""
        in_use = dict(self.in_use)
        for stopped in in_use.values():  # Closing again neither waits nor warns.
            stopped.open()
        for lock in in_use:
            text = f'The client was closed while lock "{lock.name}" was in use, so it stays held until the work stops.'
            warnings.warn(f"{text} Make the work stop when lock.lost is set.", RuntimeWarning, stacklevel=1)
