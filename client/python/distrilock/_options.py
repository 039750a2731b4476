"""Converts options, durations and prefixed names to and from their protocol form."""
from __future__ import annotations

import datetime
import math
import re
import sys
import warnings
from typing import Any, Callable, Dict, Iterable, List, Optional, TypedDict, Union

from ._errors import Message, invalid

Names = Union[str, Iterable[str]]
Duration = Union[float, str, datetime.timedelta]  # seconds, or a string such as "500ms" or "1h30m"


class _HolderOptions(TypedDict, total=False):
    labels: Optional[Dict[str, str]]
    owner: Optional[str]  # identifies the requesting task, which enables deadlock detection
    max_hold: Optional[Duration]  # maximum hold time, which renewals do not extend
    priority: int  # passes the waiters with a lower priority (-1000 to 1000, default 0)


class _WaitOptions(TypedDict, total=False):
    wait: Optional[Duration]  # maximum wait; 0 fails immediately if busy, None (default) has no limit
    reason: Optional[str]  # why you need the lock, shown to other clients and operators
    supersede: bool  # cancels your earlier waiters for the same names that also set it (code SUPERSEDED)


class _LockOptions(TypedDict, total=False):
    """
    Options that describe what a lease or a lock covers.

    Options are sent to the server with camelCase names (`max_hold` as `maxHold`). A new protocol field needs
    an entry here for type checkers and nested blocks, and an entry in `_SECONDS` if it is a duration.
    """

    slots: int  # makes the name a semaphore with this many slots (1 to 10,000); see `lock.slot`
    take: int  # number of slots to acquire atomically (default 1)
    any: int  # acquire only this many of the names, whichever are free first
    mode: str  # "exclusive" (default), "shared", "update", or one of NL CR CW PR PW EX
    at_least: Optional[Duration]  # minimum hold time: the name stays locked even after a release


class LeaseOptions(_HolderOptions, _WaitOptions, _LockOptions, total=False):
    """Options for acquiring a lease."""

    only_new: bool  # raises LockBusyError at once if `key` already holds or awaits one of the names


class HoldOptions(_HolderOptions, total=False):
    """Options for holding a lock, which `lead` also accepts."""

    # Callbacks receive the lock. Each call runs in its own thread or, with asyncio, in its own task.
    on_lost: Optional[Callable[[Any], object]]
    on_expiring: Optional[Callable[[Any], object]]  # a third of `ttl` or `max_hold` is left
    on_yield: Optional[Callable[[Any], object]]  # another request started waiting for the lock


class OnceOptions(HoldOptions, _WaitOptions, total=False):
    """Options for waiting for a lock, which `once` also accepts."""

    ttl: Optional[Duration]  # the lock expires this long after its last renewal; renewed automatically
    kind: str  # shows the lock as that of a "job" or a "leader" in the tools; `once` and `lead` set it


class AcquireOptions(OnceOptions, _LockOptions, total=False):
    """Options for acquiring a lock."""


ACQUIRE_OPTIONS = {*AcquireOptions.__annotations__, "tree"}
_SECONDS = {"wait", "ttl", "max_hold", "at_least", "every", "grace"}
CALLBACKS = ("on_lost", "on_expiring", "on_yield")
_NUMBER = r"[0-9]+(?:\.[0-9]+)?"
_UNIT_SECONDS = {"ms": 0.001, "sec": 1, "s": 1, "min": 60, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_UNIT = "|".join(_UNIT_SECONDS)
_PART = re.compile(f"({_NUMBER})({_UNIT})?")
_DURATION = re.compile(f"{_NUMBER}|(?:{_NUMBER}(?:{_UNIT}))+")
# What replaces the options of redis-py's lock.
_REDIS_OPTIONS = {
    "timeout": "Use max_hold to limit how long the lock is held, or wait to limit the wait for it.",
    "blocking_timeout": "Use wait.",
    "blocking": "Use wait=0 not to wait.",
    "sleep": "Leave it out: waiters are notified, and do not poll.",
    "thread_local": "Leave it out: any thread can release a lock from acquire().",
    "raise_on_release_error": "Leave it out, and catch LockLostError.",
}


def check_options(options: Iterable[str]) -> None:
    """Rejects unknown options for a lock. The server would take one for that of a newer client."""
    for option in options:
        # `to_fields` has better errors for these.
        is_special = option in ("id", "op", "reentrant", "within") or option.startswith("on_")
        if option in ACQUIRE_OPTIONS or is_special or not option.islower():
            continue
        advice = _REDIS_OPTIONS.get(option, f"Expected one of: {', '.join(sorted(ACQUIRE_OPTIONS))}.")
        raise invalid(f"Unknown option {option}. {advice}")


def to_fields(**options: Any) -> Message:
    """Converts options to request fields, with camelCase names and durations in milliseconds."""
    fields = {}
    for option, value in options.items():
        first, *others = option.split("_")
        if first == "on" and option not in CALLBACKS:
            raise TypeError(f"Unknown callback {option}. Expected one of: {', '.join(CALLBACKS)}.")
        # The server rejects unknown fields, but it would accept `maxHold` and read it as milliseconds.
        if option in ("id", "op") or not option.islower():
            raise TypeError(f"Unknown option {option}.")
        if option in ("reentrant", "within"):
            raise TypeError(f"Only lock() supports {option}, because it needs a with block.")
        if value is not None and first != "on":
            value = _to_ms(to_seconds(option, value)) if option in _SECONDS else value
            fields[first + "".join(map(str.title, others))] = value
    return fields


def _to_ms(seconds: float) -> int:
    """Rounds to whole milliseconds, but never down to 0, which has a meaning of its own."""
    return max(round(seconds * 1000), int(seconds > 0))


def to_seconds(option: str, value: Any) -> float:
    """Converts a duration to seconds. Raises InvalidRequestError if it is invalid."""
    seconds = value
    if isinstance(value, datetime.timedelta):
        seconds = value.total_seconds()
    elif isinstance(value, str) and _DURATION.fullmatch(value):
        seconds = sum(float(count) * _UNIT_SECONDS[unit or "s"] for count, unit in _PART.findall(value))
    try:
        is_time = seconds is not True and math.isfinite(seconds) and 0 <= seconds < 1e9
    except TypeError:
        is_time = False
    if not is_time:
        raise invalid(f'Invalid {option}={value!r}: expected seconds, or a duration such as "30s".')
    # A float has usually been computed, and can have any value.
    is_bare = type(value) is int or (isinstance(value, str) and value.isdigit())
    if is_bare and _looks_like_ms(int(value)):
        advice = f'If you meant milliseconds, write "{int(value) // 1_000}s". Otherwise write "{value}s".'
        raise invalid(f"Invalid {option}={value!r}: that means {value} seconds. {advice}")
    return float(seconds)


def _looks_like_ms(seconds: int) -> bool:
    """True for 30000, but not for 7200 or for a round number of hours or days."""
    is_round = seconds % (3_600 if seconds < 86_400 else 86_400) == 0
    return seconds >= 2_000 and seconds % 1_000 == 0 and not is_round


def warn(text: str) -> None:
    """Issues a warning at the application's line."""
    warnings.warn(text, stacklevel=_caller_level())


def _caller_level() -> int:
    """Returns the `stacklevel` at which the calling function finds the application."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").split(".")[0] in (__package__, "contextlib"):
        level, frame = level + 1, frame.f_back
    return level


def describe(seconds: float) -> str:
    """Formats a duration with its unit."""
    return f"{seconds:.0f}s" if seconds == int(seconds) else f"{seconds * 1000:.0f}ms"


def to_names(names: Names) -> List[str]:
    """Returns the distinct names, in order."""
    if isinstance(names, str):
        return [names]
    given = list(names) if not isinstance(names, bytes) and isinstance(names, Iterable) else [names]
    for name in given:
        if not isinstance(name, str):
            raise TypeError(f"Lock name must be a str, got {type(name).__name__}.")
    return list(dict.fromkeys(given))


def add_prefix(prefix: str, op: str, fields: Message) -> Message:
    """Returns request fields with prefixed names. An empty name stays empty, for the server to reject."""
    if not prefix:
        return fields
    fields = dict(fields)
    if fields.get("name"):
        fields["name"] = prefix + fields["name"]
    if "names" in fields:
        fields["names"] = [name and prefix + name for name in fields["names"]]
    if op in ("list", "watch", "jobs"):
        fields["prefix"] = prefix + fields.get("prefix", "")
        if fields.get("after"):
            fields["after"] = prefix + fields["after"]
    return fields


def remove_prefix(prefix: str, message: Message) -> None:
    """Removes the prefix from the lock names in a response or push."""
    for key in ("name", "next") if "names" in message or "jobs" in message else ("name",):
        if message.get(key):
            message[key] = message[key].removeprefix(prefix)
    parts = (*message.get("all", ()), *message.get("names", ()), *message.get("jobs", ()))
    for part in (*parts, *message.get("error", {}).get("cycle", ())):
        remove_prefix(prefix, part)
