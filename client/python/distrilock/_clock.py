"""The clock, timeouts and expiry arithmetic."""
from __future__ import annotations

import functools
import math
import random
import sys
import time
from typing import Callable, Optional

RESPONSE_SECONDS = 2.0  # how long to wait for a response after `wait` expires
RESUME_SECONDS_MAX = 1.0  # maximum backoff between connection attempts
SLICE_SECONDS = 2.0  # longest sleep of the I/O thread, because timers stop during system suspend
HEAD_START_SECONDS = 1.0  # how long to wait for a server before also trying the next
STOP_SECONDS = 1.0  # time for the holder of an expired lock to stop before the client releases it
STOP_WORK_SECONDS = 10.0  # how long closing waits for the blocks and callbacks that run under a lock
PING_SECONDS_MAX = 3.0  # the longest time between the pings of a session with a grace period
SILENCE_SECONDS_MAX = 2.0  # how long such a session waits for a ping's response before it tries another server
LIFE_SECONDS_MIN = 0.1  # the server rounds a shorter `ttl` or `max_hold` up to this
PAUSE_SECONDS = 0.5  # if the I/O thread wakes this late, the process was paused
STORE_RETRY_SECONDS = 30.0  # how long to retry while the server's store is unavailable

# Returns monotonic seconds including system suspend, which time.monotonic() omits on Linux and macOS.
now: Callable[[], float]
if sys.platform == "win32":
    now = time.monotonic
else:
    now = functools.partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def deadline_of(since: float, life: float, left: Optional[float] = None) -> float:
    """
    Returns the local time of expiry. The safety margin is 2% of the time `left` for clock drift, plus 3%
    of the full duration (at most 1 s) for the holder to stop.
    """
    return since + (life if left is None else left) * 0.98 - min(life * 0.03, 1.0)


def renewal_time(since: float, interval: float) -> float:
    """
    Returns when to renew a lock next. That is up to 5% of `interval` early, so that locks with the same interval are
    renewed together and the I/O thread wakes less often.
    """
    at = since + interval
    return at if at == math.inf else at - at % (interval / 20)


def backoff(attempt: int) -> float:
    """Returns the seconds to wait after a zero-based attempt: exponential, capped and with jitter."""
    return min(RESUME_SECONDS_MAX, 0.1 * 2.0 ** min(attempt, 30)) * random.uniform(0.5, 1)
