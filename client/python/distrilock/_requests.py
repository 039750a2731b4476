"""Requests, and the table of those that await a response."""
from __future__ import annotations

import collections
import copy
import json
import math
from typing import Callable, Collection, Deque, Dict, List, Optional, Set

from . import _clock as clock
from ._errors import ConnectionError, LockError, Message, NoResponseError
from ._waiting import Latch, Steps

QUEUE_POSITION_LOST = (
    "The request lost its place in the queue during an outage. It was not repeated, because it could supersede "
    "a newer one."
)

# Callback for a successful response. Also receives the time at which the request was sent.
Done = Callable[[Message, float], None]

_CLEANUP_OPS = ("release", "bye")
_encode = json.JSONEncoder(allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode


class Request:
    """A request and its eventual response."""

    def __init__(self, op: str, fields: Message, done: Optional[Done] = None, timer_id: int = 0) -> None:
        self.id = 0
        self.op = op
        self.fields = fields
        self.sent = math.inf
        self.was_written = False  # True once a server may have received the request
        self.response: Message = {}
        self.error: Optional[Exception] = None
        # Called on success, before the I/O thread processes any later message.
        self.done = done
        self.timer_id = timer_id  # the lock whose next renewal or expiry depends on the response, if any
        self._body = _encode({"op": op, **fields})
        self.settled = Latch()

    def frame(self) -> bytes:
        # A lone surrogate becomes a JSON escape, for the server to reject.
        return f'{{"id":{self.id},{self._body[1:]}\n'.encode(errors="backslashreplace")

    def resend_frame(self) -> bytes:
        """Returns the frame to resend, with its times adjusted for the elapsed time."""
        fields, late = {"id": self.id, **json.loads(self._body)}, int((clock.now() - self.sent) * 1000)
        if fields.get("wait"):  # Keep it above 0, so the request fails with TIMEOUT rather than BUSY.
            fields["wait"] = max(1, fields["wait"] - late)
        if "now" in fields:
            fields.update(now=fields["now"] + late, waited=fields.get("waited", 0) + late)
        return f"{_encode(fields)}\n".encode(errors="backslashreplace")

    def settle(self, response: Message, error: Optional[Exception] = None) -> None:
        self.response, self.error = response, error
        try:
            if error is None and self.done is not None:
                self.done(response, self.sent)
        finally:
            self.settled.open()

    def result(self, timeout: float = -1) -> Steps[Message]:
        yield self.settled, timeout
        return self.outcome()

    def outcome(self) -> Message:
        """Returns the response without waiting, or raises the request's error."""
        if not self.settled.is_open:
            raise NoResponseError(f"The {self.op} request timed out: no response from the server.", "UNREACHABLE")
        if self.error is not None:
            # Copy the error, because requests can share it and each raise modifies its traceback.
            raise copy.copy(self.error)
        return self.response


class PendingRequests:
    """The requests of a session that await a response, in send order. Only the I/O thread changes them."""

    def __init__(self) -> None:
        self.by_id: Dict[int, Request] = {}
        self._last_id = 0
        self._cleanups: Deque[Request] = collections.deque()  # releases and byes; the first is always pending
        self._cleanup_since = math.inf  # when the first of them was sent

    def number(self, request: Request) -> None:
        """Assigns the next id. Ids must increase in send order [P-25]."""
        request.id = self._last_id = self._last_id + 1
        request.sent = clock.now()

    def add(self, request: Request) -> None:
        self.by_id[request.id] = request
        if request.op in _CLEANUP_OPS:
            self._cleanups.append(request)
            self._cleanup_since = self._cleanups[0].sent

    def pop(self, request_id: int) -> Optional[Request]:
        request = self.by_id.pop(request_id, None)
        if request is not None and request.op in _CLEANUP_OPS:
            while self._cleanups and self._cleanups[0].id not in self.by_id:
                self._cleanups.popleft()
            self._cleanup_since = self._cleanups[0].sent if self._cleanups else math.inf
        return request

    def with_op(self, *ops: str) -> List[Request]:
        return [request for request in list(self.by_id.values()) if request.op in ops]

    def reject_all(self, error: LockError) -> None:
        for request in list(self.by_id.values()):  # Once the session has ended, callers may cancel some meanwhile.
            request.settle({}, error)
        self.by_id.clear()
        self._cleanups.clear()
        self._cleanup_since = math.inf

    def reject_all_but(self, ops: Collection[str], error: LockError) -> None:
        for request in list(self.by_id.values()):
            if request.op not in ops:
                self.pop(request.id)
                request.settle({}, error)

    def cleanup_timeout(self) -> float:
        """
        Returns the time left for cleanup. Pending releases share one deadline, so their waits do not add up.
        Thread-safe.
        """
        return max(min(self._cleanup_since - clock.now(), 0) + clock.RESPONSE_SECONDS, 0)

    def reject_superseded(self, waiting: Set[int]) -> None:
        """Rejects the requests that, if resent, could overwrite the effect of a later request [P-42]."""
        changes = [
            request for request in self.by_id.values()
            if "lock" in request.fields and request.fields.keys() & {"mode", "ttl", "value"}
        ]
        last_ids = {(request.op, request.fields["lock"]): request.id for request in changes}
        for request in changes:
            # A later convert also supersedes a set: another client may have written between two conversions.
            ops = ["set", "convert"] if request.op == "set" else [request.op]
            is_superseded = any(last_ids.get((op, request.fields["lock"]), 0) > request.id for op in ops)
            if is_superseded and request.id not in waiting:
                del self.by_id[request.id]
                request.settle({}, LockError(f"The {request.op} was superseded by a later request.", "CANCELLED"))

    def drop_unrepeatable(self, alive: Set[int]) -> None:
        """Drops the waits that must not be resent. `alive` has the ids that the server holds or has queued."""
        cancelled = {request.fields["request"] for request in self.with_op("cancel")}
        for request in list(self.by_id.values()):
            if request.op == "lease" and request.was_written and request.fields.get("supersede"):
                del self.by_id[request.id]
                request.settle({}, ConnectionError(QUEUE_POSITION_LOST, "UNREACHABLE"))
            request.was_written = True
            # A cancelled acquire could be granted, and a minimum hold would outlast the cancel.
            if request.op == "acquire" and request.id in cancelled and request.id not in alive:
                del self.by_id[request.id]
