"""The requests that `once` sends while it holds a job's lock. The server decides whether the job is due."""
from __future__ import annotations

import contextlib
import os
import re
import time
import warnings
from typing import Callable, Optional

from . import _clock as clock
from ._errors import LockError, Message, ignoring, invalid
from ._lock import BaseLock
from ._options import Duration, to_fields
from ._waiting import Steps


class JobRun:
    """One call of `once`."""

    def __init__(self, schedule: Optional[str], every: Optional[Duration], tz: Optional[str], force: bool) -> None:
        if (schedule is None) == (every is None):
            raise TypeError('once() requires either schedule, such as "0 3 * * *", or every, such as "1h".')
        self._fields = to_fields(schedule=schedule, every=every, tz=str(tz or local_zone()), force=force)
        self._invoked = time.monotonic()

    def start(self, lock: BaseLock) -> Steps[bool]:
        """Returns whether the caller should run the job."""

        def fields() -> Message:
            waited = time.monotonic() - self._invoked
            return {**self._fields, "now": round(time.time() * 1000), "waited": round(waited * 1000)}

        response = yield from _send(lock, "startJob", fields)
        if "warning" in response:
            warnings.warn(response["warning"], RuntimeWarning)
        lock.check()
        return bool(response["run"])

    def succeed(self, lock: BaseLock) -> Steps[None]:
        yield from _send(lock, "finishJob", lambda: {"outcome": "succeeded"})

    def fail(self, lock: BaseLock, error: BaseException) -> Steps[None]:
        """Never raises a LockError, which would hide `error`. An unrecorded run still shows up as a failure."""
        outcome = "failed" if isinstance(error, Exception) else "interrupted"
        with ignoring(LockError):
            lock.check()
            fields = {"lock": lock._id, "outcome": outcome}
            yield from lock._session.ask("finishJob", fields, offline_timeout=clock.RESPONSE_SECONDS)


def _send(lock: BaseLock, op: str, fields: Callable[[], Message]) -> Steps[Message]:
    """Sends a request about a held lock, and retries for 30 s while the store is unavailable."""
    response: Message = {}

    def ask() -> Steps[None]:
        response.update((yield from lock._session.ask(op, {"lock": lock._id, **fields()})))

    lock.check()
    try:
        yield from lock._retry_on_outage(ask)
    except LockError:
        lock.check()
        raise
    return response


def local_zone() -> str:
    """Returns the IANA name of this host's time zone, which the standard library does not provide."""
    setting = os.environ.get("TZ", "/etc/localtime").lstrip(":")
    if not setting.startswith("/"):
        return setting or "UTC"
    if match := re.search(r"/zoneinfo[^/]*/(?:posix/)?(.+)", os.path.realpath(setting)):
        return match[1]
    if time.timezone == 0 and not time.daylight:
        return "UTC"
    with contextlib.suppress(OSError), open("/etc/timezone") as file:
        return file.read().strip()
    raise invalid('Cannot determine the time zone of this host. Pass it to once(), as in tz="Europe/Berlin".')
