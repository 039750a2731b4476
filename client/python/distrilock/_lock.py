"""
The state and operations of a granted lock.

Expiry is tracked on the local clock, from when the request was sent and minus a safety margin, so a lock
expires locally before it expires on the server. A lost lock is never reacquired automatically.
"""
from __future__ import annotations

import contextlib
import contextvars
import enum
import functools
import math
import threading
from typing import Any, Callable, Collection, ContextManager, Dict, Iterable, List, NoReturn, Optional, Set, Tuple

from . import _clock as clock
from ._errors import (
    ConnectionError, LockBusyError, LockError, LockLostError, Message, NoResponseError, NoSessionError, is_interrupt,
    sentence,
)
from ._options import Duration, describe, to_fields, to_seconds, warn
from ._requests import Request
from ._session import Session
from ._waiting import Latch, Steps, may_wait, sleep

# The sections that the current context has entered, innermost first. Some may have exited. See _nesting.py.
context_sections: contextvars.ContextVar[Tuple[Any, ...]] = contextvars.ContextVar("distrilock", default=())


class Role(enum.Enum):
    """How a block or callback obtained its lock. See _nesting.py."""

    HOLDER = enum.auto()  # It has acquired the lock, or is nested in a block of the same thread and task.
    INVITED = enum.auto()  # It has passed the lock as `within`.
    UNRELATED = enum.auto()  # It has found the lock in its context, so the holder may know nothing of it.


class BaseLock:
    """The part of a lock that the synchronous and asyncio interfaces share."""

    # `_sections_mutex` guards these fields, and the sets of sections.
    _has_block = False  # whether the lock ends with a block or callback
    _is_release_due = False  # whether the last section must release the lock
    _is_ending = False  # whether its release is decided, so that no section may join
    _conversion: Optional[object] = None  # the latest conversion, unless it is known to have succeeded
    _has_unrelated = False  # whether a sharer may be unrelated to the holder, or invited by one that is
    _converter: Optional[object] = None  # the `Section.share` that has converted the lock for itself
    _has_warned = False  # whether a request that seems nested in this lock has logged a warning
    _passed_for: Optional[BaseLock] = None  # the outermost lock in whose block this one has passed waiters

    _loss_text: Optional[str] = None  # set once the lock is lost
    _loss_reason: Optional[str] = None  # the server's reason code, if the server reported the loss
    _is_kept = False  # whether the loss only reports that the client is closing, so that renewals continue
    _is_releasing = _is_released = False
    _has_early_yield = _is_handed_over = False
    _last_change = 0  # the id of the latest renewal that has changed the TTL
    _renewal: Optional[Request] = None  # the most recent renewal

    def __init__(self, session: Session, options: Message, grant: Message, sent: float) -> None:
        self.name: str = grant["name"]
        self.tokens: Dict[str, int] = {}
        self.slot: Optional[int] = grant.get("slot")  # zero-based; the first if several were taken
        self.slots: Dict[int, int] = {}
        # Values stored by previous holders: `text`, and `valid` (False after a crash or data loss).
        self.values: Dict[str, Message] = {}
        for part in grant.get("all", (grant,)):
            self.tokens.setdefault(part["name"], part["token"])  # The slots of a semaphore share one name.
            if "slot" in part:
                self.slots[part["slot"]] = part["token"]
            if "value" in part:
                self.values[part["name"]] = part["value"]
        self.mode: str = grant["mode"]
        self._lost = Latch()
        # The running blocks and callbacks, as an ordered set. Iterate over a copy, because a signal handler or
        # another thread can change it. See _nesting.py.
        self._sections: Dict[Any, None] = {}
        self._guests: Set[Any] = set()  # those whose role is not HOLDER
        self._left_sections: Set[Any] = set()  # those that are running, but have released their share
        self._handle_sections: List[Any] = []  # those that `with lock` has started
        self._sections_mutex = threading.RLock()
        self._process = session.process
        self._id: int = grant["lock"]
        self._session = session
        self._options = options
        self._ttl: float = max(options.get("ttl") or math.inf, clock.LIFE_SECONDS_MIN)
        self._max_hold: float = max(options.get("max_hold") or math.inf, clock.LIFE_SECONDS_MIN)
        self._renew_every: float = options.get("renew_every", math.inf)
        self._granted_at = now = clock.now()
        # After a long wait the time of the grant is unknown, so a renewal must establish the remaining time.
        self._is_late = now - sent > min(self._ttl / 3, self._max_hold / 100)
        self._until = clock.deadline_of(now if self._is_late else sent, min(self._ttl, self._max_hold))
        self._renew_at = clock.renewal_time(sent, min(self._ttl / 3, self._renew_every))
        # If the session's validity has run out (after a stall, for example), confirm it with a ping [P-18].
        self._validity_ping = session.ping(timer_id=self._id) if now >= session.heartbeat.valid_until else None
        self._check_at = math.inf  # when the I/O thread next checks the lock; see _held.py
        session.locks.add(self)

    def __repr__(self) -> str:
        return f"<distrilock.Lock {self.name} {self.mode} token={self.token} held={self.held}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A lock belongs to its process and cannot be pickled. Pass lock.token, or use a lease.")

    @property
    def token(self) -> int:
        return self.tokens[self.name]

    @property
    def held(self) -> bool:
        return not self._is_releasing and not self._is_lost()

    def check(self) -> None:
        """Raises LockLostError unless the lock is held."""
        if not self.held:
            state = f"lost: {self._loss_text}" if self._loss_text else "already released"
            raise LockLostError(sentence(f'Lock "{self.name}" was {state}'), "NOT_HELD")

    @property
    def _mutex(self) -> ContextManager[object]:
        # The thread that held the mutex during a fork does not exist in the child.
        return contextlib.nullcontext() if self._process.is_parent else self._sections_mutex

    def _start_work(self) -> None:
        """Keeps the client from releasing the lock when it closes. Raises LockLostError if that is too late."""
        # Register before checking. Closing uses the opposite order, so one side always sees the other.
        is_first = self not in self._session.work.in_use
        self._session.work.in_use.setdefault(self, Latch())
        if is_first and self._session.is_closing:
            self._loss_text = self._loss_text or "its session ended: the client was closed"
            self._session.stop_work(self)
            self.check()

    def _release(self, timeout: float = -1, has_failed: bool = False) -> Steps[bool]:
        with self._mutex:
            if self._has_caller_left():
                return True
            if self._guests:
                self._leave_own_sections()
                if self._sections or not self._is_release_due:
                    return not self._is_lost()
            self._is_ending = True
        self._session.stop_work(self)
        if not self._is_released and not self._is_lost():
            # Never reset this flag: the release may take effect before the response, or despite an error.
            self._is_releasing = True
            try:
                if has_failed:  # Nothing waits for the response, which is an error on an earlier server [P-217].
                    self._session.send(Request("markFailed", {"lock": self._id}))
                request = Request("release", {"lock": self._id}, self._released)
                self._session.send(request)
                if may_wait():
                    yield from request.result(timeout)
                self._released()
            # A lock that is already gone counts as released. An earlier loss is reported by a push.
            except (LockLostError, NoSessionError) as error:
                if is_interrupt(error):
                    raise
                self._released()
            finally:
                self._session.locks.forget(self._id)
        return self._loss_text is None

    def _release_after_work(self) -> Steps[bool]:
        """
        Ends a block, whose result an outage can no longer affect. The release then continues in the background,
        because the caller may be a process that has seconds left to shut down.
        """
        try:
            return (yield from self._release(clock.RESPONSE_SECONDS))
        except NoResponseError as error:
            if is_interrupt(error):
                raise
        return self._loss_text is None

    def _leave_own_sections(self) -> None:
        """Gives up the caller's part of a shared lock."""
        own = _callers(self._sections)
        # All sections have the same object, so a call from any other thread or task may be on behalf of any of them.
        if not own or any(section.role is Role.INVITED for section in own) or self._is_lost():
            self._is_release_due = True
            return
        for section in own:
            section.has_left = True
            section.leave(self)
        self._left_sections.update(own)

    def _has_caller_left(self) -> bool:
        """Whether the caller has released its share, so that the lock is now only that of other sections."""
        if not self._left_sections or not self._sections or _callers(self._sections):
            return False
        return bool(_callers(self._left_sections))

    def _released(self, *_: object) -> None:
        self._is_releasing = self._is_released = True
        self._session.locks.forget(self._id)

    def _convert(self, mode: str, wait: Optional[Duration], nesting: Message) -> Steps[None]:
        def done(response: Message, _sent: float) -> None:
            self.mode, self.tokens[self.name] = response["mode"], response["token"]
            self.values = {self.name: response["value"]} if "value" in response else {}
            if self._conversion is conversion:
                self._conversion = None

        self.check()
        wait = None if wait is None else to_seconds("wait", wait)
        with self._mutex:
            if self._has_caller_left():
                raise LockLostError(f'Lock "{self.name}" was already released.', "NOT_HELD")
            # The server sees one holder, so it would let a reader become a writer beside the other reader.
            if self._has_unrelated and len(_callers(self._sections)) < len(self._sections):
                advice = "Retry later, or pass the lock to nested blocks as within=lock."
                raise LockBusyError(f'Cannot convert lock "{self.name}": another task shares it. {advice}', "BUSY")
            conversion = self._conversion = object()
            self._converter = list(self._sections)[0].share if self._has_unrelated else Role.HOLDER
        yield from self._request("convert", {"lock": self._id, "mode": mode, **nesting}, wait, done)
        if self._is_lost():  # The process may have stalled since the response was sent.
            self.check()

    def _renew(self, ttl: Optional[Duration], at_least: Optional[Duration]) -> Steps[None]:
        self.check()
        seconds = None if ttl is None else to_seconds("ttl", ttl)
        if seconds is not None and seconds > self._max_hold:
            warn(f"renew() cannot extend a lock beyond its max_hold of {describe(self._max_hold)}.")
        renewal = self._send_renewal(seconds and max(seconds, clock.LIFE_SECONDS_MIN), at_least)
        yield from self._detect_loss(renewal.result())

    def _set_value(self, text: str) -> Steps[None]:
        self.check()
        yield from self._request("set", {"lock": self._id, "value": text})

    def _retry_on_outage(self, attempt: Callable[[], Steps[None]], until: float = math.inf) -> Steps[None]:
        """Retries on STORE_UNAVAILABLE while the lock is held. Raises the last error."""
        until = min(until, clock.now() + clock.STORE_RETRY_SECONDS)
        while True:
            try:
                return (yield from attempt())
            except LockError as error:
                # A signal handler that calls the client can raise such an error here, to stop the application.
                if error.code != "STORE_UNAVAILABLE" or clock.now() >= until or is_interrupt(error):
                    raise
                yield from sleep(0.5)
                if not self.held:
                    raise

    def _request(self, *request: Any) -> Steps[None]:
        return self._detect_loss(self._session.request(*request))

    def _detect_loss(self, request: Steps[Message]) -> Steps[None]:
        """Runs a request, and reports the end of the session as LockLostError."""
        try:
            yield from request
        except NoSessionError:
            self.check()
            raise

    def _confirm(self, until: float) -> Steps[None]:
        """Confirms that a new grant is still valid, within the wait that ends at `until`."""

        def response(request: Request) -> Steps[Message]:
            left = max(until + clock.RESPONSE_SECONDS - clock.now(), clock.RESPONSE_SECONDS / 2)
            return request.result(-1 if left == math.inf else left)

        try:
            if self._validity_ping is not None:
                yield from response(self._validity_ping)
            if self._is_late:
                self.check()
                yield from self._retry_on_outage(lambda: self._detect_loss(response(self._send_renewal())), until)
            self.check()
        except NoResponseError:
            self._session.send(Request("cancel", {"request": self._id}))
            self._released()
            raise
        except LockLostError as error:
            # The caller never received the lock, so report an outage rather than a lost lock. If the session has
            # ended, the loss stays as it is, because the client then requests the lock again in a new session.
            # So does a loss that a signal handler has raised, which may concern another lock.
            is_outage = self._loss_reason == "store" or clock.now() >= self._session.heartbeat.valid_until
            if is_outage and self._session.end is None and not is_interrupt(error):
                raise ConnectionError(str(error), "STORE_UNAVAILABLE") from error
            raise
        if self._options.get("on_yield"):
            self._session.run(self._hand_over)

    def _hand_over(self) -> None:
        self._is_handed_over = True
        if self._has_early_yield and self.held:
            self._call("on_yield")

    def _deadline(self) -> float:
        if self._is_kept:  # The holder has been notified, so there is nothing left to report.
            return math.inf
        # After a store outage, the session's validity may have run out before this lock was granted. The caller
        # does not get the lock until the ping has renewed it, so until then that is no reason to give the lock up.
        is_pending = self._validity_ping is not None and not self._validity_ping.settled.is_open
        heartbeat = self._session.heartbeat
        return min(self._until, heartbeat.alive_until, math.inf if is_pending else heartbeat.valid_until)

    def _is_lost(self) -> bool:
        """Also checks the clock, because the I/O thread may be delayed."""
        self._check_expiry()
        return self._loss_text is not None

    def _check_expiry(self) -> None:
        """
        Marks the lock as lost if it has expired. Safe in any thread; the I/O thread later calls `_lose`.
        """
        if self._loss_text is None and not self._is_releasing and clock.now() >= self._deadline():
            is_over = clock.now() >= self._until
            unconfirmed = self._session.connector.refusal() or "the server did not confirm it in time"
            # A renewal cannot extend `max_hold`, so then a pause is not the reason.
            pause = None if is_over and self._ends_at_max_hold() else self._session.heartbeat.describe_pause()
            causes = [self._describe_expiry(), pause] if is_over else [pause or unconfirmed]
            self._loss_text = ": ".join(filter(None, causes))
            # A late response may just have postponed the lock's timer.
            self._session.run(functools.partial(self._session.locks.schedule, self._id))

    def _ends_at_max_hold(self) -> bool:
        # The client gives a lock up early, by less than a tenth of its limit. After a pause, both limits may have
        # passed, so this depends on the deadline and not on the current time.
        return self._max_hold <= self._ttl or self._until - self._granted_at > 0.9 * self._max_hold

    def _describe_expiry(self) -> str:
        """Names the limit that has ended the lock, with its duration."""
        if self._ends_at_max_hold():
            return f"its max_hold of {describe(self._max_hold)} ended"
        return f"its ttl of {describe(self._ttl)} ended"

    def _keep(self, why: str) -> None:
        """Reports the lock as lost, but keeps renewing it. Runs in the I/O thread."""
        if self._is_kept:
            return
        if not self.held:
            return self._lose(why)
        self._is_kept, self._loss_text = True, why
        self._lost.open()
        self._call("on_lost")

    def _lose(self, why: str, is_expiry: bool = True, reason: Optional[str] = None) -> None:
        """Reports the loss of the lock. Runs in the I/O thread."""
        self._session.locks.forget(self._id)
        if self._is_kept:
            return
        if is_expiry and self._is_releasing and self._loss_text is None:
            return  # The release began before the lock expired.
        if self._loss_text is None:
            self._loss_reason = reason
            self._loss_text = self._describe_expiry() if reason in ("expired", "max-hold") else why
        self._lost.open()
        self._call("on_lost")

    def _call(self, callback: str) -> None:
        function = self._options.get(callback)
        if callback == "on_yield" and not self._is_handed_over:
            # Defer, or the callback could release the lock before the caller has it.
            self._has_early_yield = True
        elif function is not None and (not self._session.is_closing or self in self._session.work.in_use):
            self._dispatch(callback, function)

    def _dispatch(self, callback: str, function: Callable[[Any], object]) -> None:
        """Schedules a callback outside the I/O thread, because the callback may wait for a response."""
        raise NotImplementedError

    def _send_renewal(self, ttl: Optional[float] = None, at_least: Optional[Duration] = None) -> Request:
        def done(response: Message, sent: float) -> None:
            # Ignore the response to a renewal that predates the latest TTL change.
            if request.id < self._last_change:
                return
            self._ttl = ttl or self._ttl
            life = min(self._ttl, self._max_hold)
            # `expiresIn` is absent if the lock's first TTL was rejected, although that TTL may still take
            # effect.
            left = clock.deadline_of(0, life, min(life, response.get("expiresIn", math.inf) / 1000))
            # The server measured `left` between `sent` and now, so the true deadline is in that range. A known
            # deadline within it is kept, or each slow response would shorten a maximum hold.
            known = -math.inf if self._is_late else self._until
            self._until = max(sent + left, min(known, clock.now() + left))
            self._is_late = False
            self._renew_at = clock.renewal_time(sent, min(self._ttl / 3, self._renew_every))

        def send() -> None:
            self._session.put(request)
            self._renewal = request
            if ttl:
                self._last_change = request.id
                # The new TTL may take effect before the response arrives, or despite an error.
                self._ttl = min(self._ttl, ttl)
                self._until = min(self._until, clock.deadline_of(request.sent, ttl))
                self._session.locks.schedule(self._id)
            self._renew_at = clock.now() + min(self._ttl / 6, self._renew_every)

        request = Request("renew", to_fields(lock=self._id, ttl=ttl, at_least=at_least), done, self._id)
        self._session.run(send)
        return request


def _callers(sections: Collection[Any]) -> List[Any]:
    """Returns those of `sections` that the calling thread and task have entered."""
    return [section for section in context_sections.get() if section in sections and section.is_callers()]


def release_quietly(taken: Iterable[BaseLock], failure: object = None) -> Steps[None]:
    """
    Releases locks while an exception propagates, without masking it or blocking for long. If the server is
    unreachable, the release is sent on reconnect.

    `failure` is the exception of the work under the locks. The history shows that the work has failed, unless it
    was only interrupted or cancelled.
    """
    for lock in taken:
        with contextlib.suppress(LockError):
            yield from lock._release(lock._session.requests.cleanup_timeout(), isinstance(failure, Exception))
