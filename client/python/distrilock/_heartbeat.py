"""When a session pings, and how long it may rely on the server's last response. No I/O happens here."""
from __future__ import annotations

import math
from typing import Optional

from . import _clock as clock
from ._errors import Message

PINGS_PER_GRACE = 10  # What is left of the grace period after a ping is the outage that the session survives.
MISSED_BEATS_MAX = 3  # silent intervals after which the server ends a session without a grace period [P-17]


class Heartbeat:
    """The deadlines of a session. Only the I/O thread changes them."""

    def __init__(self) -> None:
        self.alive_until = -math.inf  # when the session expires locally [P-17, P-95]
        self.valid_until = -math.inf  # without a grace period, how long the server guarantees the locks [P-18]
        self.ping_at = math.inf
        self.silent_at = math.inf  # when to give up on the connection, unless the server sends something
        self._ping_delay = 0.0  # how much longer a background ping can take, or 0 if there are none [P-201]
        self._life = self._beat = self._silence_max = self._valid_for_default = math.inf
        self._wake_by = math.inf  # when the I/O thread should wake up at the latest
        self._pause = (-math.inf, 0.0)  # when the I/O thread was last found to be overdue, and by how many seconds

    def start(self, response: Message, first_hello: Message, sent: float) -> None:
        """Applies the response to a hello that was sent at `sent`."""
        if grace := response.get("grace", 0) / 1000:
            self._life = grace
            self._beat = min(grace / PINGS_PER_GRACE, clock.PING_SECONDS_MAX)
            self._silence_max = min(2 * self._beat, clock.SILENCE_SECONDS_MAX)
            delay = first_hello.get("pingDelay", 0) / 1000
            self._ping_delay = delay if delay <= self._beat / 2 else 0
            self._beat -= self._ping_delay  # The session then survives outages of the same length [P-201].
        else:
            heartbeat = response["heartbeat"] / 1000 or math.inf
            self._life = MISSED_BEATS_MAX * heartbeat
            self._beat = min(heartbeat, response.get("validFor", math.inf) / 3000)
            self._silence_max = (MISSED_BEATS_MAX - 1) * self._beat
        self.ping_at, self.silent_at = sent + self._beat, math.inf
        if self.valid_until == -math.inf:
            # If the first hello has `validFor`, a later response without it guarantees nothing.
            self._valid_for_default = 0.0 if "validFor" in response else math.inf
        self.extend(response, sent)

    def begin_ping(self, is_background: bool) -> Message:
        """Returns a ping's fields. If no caller waits for it, the server may delay it to save a commit [P-201]."""
        delay = self._ping_delay if is_background else 0
        self.ping_at = clock.now() + self._beat
        self.silent_at = min(self.silent_at, clock.now() + self._silence_max + delay)
        return {"background": True} if delay else {}

    def extend(self, response: Message, sent: float) -> None:
        """Extends the session and its validity after a successful ping or hello that was sent at `sent`."""
        self.alive_until = max(self.alive_until, clock.deadline_of(sent, self._life))
        if sent > self._pause[0]:
            self._pause = (-math.inf, 0.0)
        valid_for = response.get("validFor", self._valid_for_default) / 1000
        self.valid_until = max(self.valid_until, clock.deadline_of(sent, valid_for))
        if response.get("validFor"):  # Shrinks while the server's store is unavailable.
            self.ping_at = min(self.ping_at, sent + max(response["validFor"] / 3000, 0.1))

    def describe_pause(self) -> Optional[str]:
        """Blames an expiry on this process if it was paused since the last successful ping. Thread-safe."""
        seconds = max(clock.now() - self._wake_by, self._pause[1])
        if seconds < clock.PAUSE_SECONDS:
            return None
        return f"this process was paused for at least {round(seconds * 1000)} ms"

    def detect_pause(self, now: float, sleep_seconds: float) -> None:
        """Call this before and after each sleep of the I/O thread, with the length of the sleep that follows."""
        if now - self._wake_by >= clock.PAUSE_SECONDS:
            self._pause = (now, now - self._wake_by)
        self._wake_by = now + sleep_seconds
