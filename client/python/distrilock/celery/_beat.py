"""
Lets beat run on several hosts. Each of them keeps its own schedule, and sends a due task through `once`. With an
elected leader instead, a task that is due during the failover would be missed or sent twice.
"""
# Celery has no type annotations.
# mypy: disable-error-code="import-untyped,import-not-found", allow-subclassing-any
from __future__ import annotations

import contextlib
import itertools
import time
from typing import Any, Callable, Collection, Dict, List

from celery import beat, schedules

from .._errors import ConnectionError, InvalidRequestError, LockBusyError
from ._app import client_of, logger

_OUTAGE_RETRY_SECONDS = 5
_IRREGULAR_SECONDS = 60.0  # how far apart the hosts may send a task whose schedule has no periods
_LEASE_SECONDS_MAX = 366 * 86_400
_WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")


class SchedulerMixin(beat.Scheduler):
    """
    Makes any scheduler send each due task once, however many hosts run it.

        class Scheduler(SchedulerMixin, DatabaseScheduler):
            pass

    Each entry is the job `beat/APP/ENTRY`. While the server is unavailable, beat waits for it.
    """

    def apply_async(self, entry: Any, producer: Any = None, advance: bool = True, **kwargs: Any) -> Any:
        entry = self.reserve(entry) if advance else entry
        apply_async = super().apply_async
        results: List[Any] = []

        def send() -> None:
            results.append(apply_async(entry, producer, advance=False, **kwargs))

        while True:
            try:
                self._send_once(entry, send)
                return results[0] if results else None
            except ConnectionError as error:
                if results:  # Only recording the success has failed.
                    raise
                logger.warning('Cannot tell whether another beat has sent "%s", retrying: %s', entry.name, error)
                time.sleep(_OUTAGE_RETRY_SECONDS)

    def _send_once(self, entry: Any, send: Callable[[], None]) -> None:
        client, name = client_of(self.app), f"beat/{self.app.main}/{entry.name}"
        # `once` refuses an interval of 28 days or more, and a time zone that has no IANA name.
        with contextlib.suppress(InvalidRequestError):
            if period := _period_of(entry.schedule):
                if skipped := client.once(name, lambda *_: send(), **period).skipped:
                    logger.info('Not sending "%s" again in this period (%s).', entry.name, skipped)
                return
        with contextlib.suppress(LockBusyError):
            client.lease(name, ttl=_pause_of(entry.schedule), wait=0)
            send()


class Scheduler(SchedulerMixin, beat.PersistentScheduler):
    """Celery's default scheduler, for several hosts. Set `beat_scheduler` to "distrilock.celery:Scheduler"."""


def _period_of(schedule: Any) -> Dict[str, Any]:
    """Returns a Celery schedule as options of `once`, or nothing for a solar or custom schedule."""
    if isinstance(schedule, schedules.crontab):
        return {"schedule": _cron_of(schedule), "tz": str(schedule.tz)}
    if isinstance(schedule, schedules.schedule):
        return {"every": schedule.run_every, "tz": "UTC"}
    return {}


def _pause_of(schedule: Any) -> float:
    """Returns for how long no other host may send a task that is not a job. Its own next run must not be too early."""
    if isinstance(schedule, schedules.schedule):
        return min(float(schedule.seconds) * 0.9, _LEASE_SECONDS_MAX)
    return _IRREGULAR_SECONDS


def _cron_of(crontab: Any) -> str:
    fields = [
        _cron_field(crontab.minute, 60), _cron_field(crontab.hour, 24), _cron_field(crontab.day_of_month, 31),
        _cron_field(crontab.month_of_year, 12),
    ]
    if len(crontab.day_of_week) == len(_WEEKDAYS):
        return " ".join(["0", *fields, "*"])
    # Celery requires both the day and the weekday to match, which is written with a plus.
    return " ".join(["0", *fields, "+" + ",".join(_WEEKDAYS[day] for day in sorted(crontab.day_of_week))])


def _cron_field(values: Collection[int], count: int) -> str:
    """Writes consecutive values as ranges, because the length of a schedule is limited."""
    if len(values) == count:
        return "*"
    parts: List[str] = []
    for _, run in itertools.groupby(enumerate(sorted(values)), lambda pair: pair[1] - pair[0]):
        first, *others = [value for _, value in run]
        parts.append(f"{first}-{others[-1]}" if others else str(first))
    return ",".join(parts)
