"""Streams of lock events [P-56]."""
from __future__ import annotations

import collections
from typing import Any, Deque, Optional

from . import _clock as clock
from ._client import BaseClient
from ._errors import ConnectionError, Message, ignoring
from ._requests import Request
from ._session import Session
from ._waiting import Latch, Steps, sleep

EVENTS_MAX = 10_000  # unread events; one resync event replaces any beyond these


class Subscription:
    """The events of one watch request, until its connection closes. The I/O thread produces them."""

    def __init__(self, session: Session) -> None:
        self.events: Deque[Message] = collections.deque()
        self.changed = Latch()
        self.is_interrupted = False
        self._session = session
        self._id = 0

    def start(self, response: Message, _sent: float) -> None:
        self._id = response["id"]
        self._session.watches[self._id] = self

    def add(self, push: Message) -> None:
        if len(self.events) < EVENTS_MAX and push["push"] == "event":
            self.events.append({key: push[key] for key in ("event", "name", "party", "reason") if key in push})
        elif len(self.events) <= EVENTS_MAX:
            self.events.append({"event": "resync"})
        self.changed.open()

    def interrupt(self) -> None:
        self.is_interrupted = True
        self.changed.open()

    def cancel(self) -> None:
        def send() -> None:
            if self._id:
                self._session.watches.pop(self._id, None)
                self._session.put(Request("cancel", {"request": self._id}))
                self._id = 0

        self.interrupt()
        self._session.run(send)


class BaseWatch:
    """A single-consumer event stream, which subscribes again after a disconnect."""

    def __init__(self, client: BaseClient[Any], prefix: str) -> None:
        self._client = client
        self._fields = {"prefix": prefix} if prefix else {}
        self._subscription: Optional[Subscription] = None
        self._is_closed = False

    def close(self) -> None:
        """Ends the iteration. You can call this from any thread or task."""
        self._is_closed = True
        if self._subscription is not None:
            self._subscription.cancel()

    def _subscribe(self) -> Steps[None]:
        session = yield from self._client._session()
        subscription = Subscription(session)
        yield from session.request("watch", self._fields, None, subscription.start, self._client._offline_timeout())
        self._subscription = subscription

    def _next(self) -> Steps[Optional[Message]]:
        """Returns the next event, or None once the watch or its client is closed."""
        subscription = self._subscription
        assert subscription is not None
        while not (self._is_closed or self._client._is_closed):
            changed = subscription.changed = Latch()  # before the checks, so that no wake-up is missed
            if subscription.events:
                return subscription.events.popleft()
            if not subscription.is_interrupted:
                yield from changed.wait()
                continue
            subscription.cancel()
            with ignoring(ConnectionError):
                yield from self._subscribe()
                return {"event": "resync"}
            yield from sleep(clock.backoff(3))
        return None
