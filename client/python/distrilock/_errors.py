"""Error classes, and their mapping from protocol error codes."""
from __future__ import annotations

import builtins
import contextlib
import traceback
from typing import Any, Dict, Iterator, List, Optional, Type

Message = Dict[str, Any]

_OWN_PACKAGES = (__package__, f"{__package__}.celery")


class LockError(Exception):
    """Base class of distrilock errors. Check the subclass or `code`, never the message."""

    def __init__(self, message: str, code: str = "INTERNAL", **details: Any) -> None:
        super().__init__(message)
        self.code = code
        self.blocked_by: List[Message] = details.get("blockedBy", [])  # conflicting holders, then waiters
        self.cycle: List[Message] = details.get("cycle", [])  # for DEADLOCK: the wait cycle
        self._version: int = details.get("version", 0)  # for STALE_VERSION: the current one [P-147]
        self._detail: str = details.get("detail", message)  # the cause alone, for use in other messages


class LockBusyError(LockError):
    """Someone else has the lock, and `wait` was 0 or has expired. See `blocked_by` and `retry_after`."""

    def __init__(self, message: str, code: str = "INTERNAL", **details: Any) -> None:
        super().__init__(message, code, **details)
        # The seconds after which a retry can succeed, if minimum holds (`at_least`) are what blocks the request.
        self.retry_after: Optional[float] = details["retryAfter"] / 1000 if "retryAfter" in details else None


class ConnectionError(LockError, builtins.ConnectionError):
    """The server or its store is unavailable, or the client was closed."""


class InvalidRequestError(LockError, ValueError):
    """A name, option or setting is invalid. Retrying cannot help."""


class AccessDeniedError(LockError, PermissionError):
    """The access key is missing or invalid, or lacks the required permission."""


class LockLostError(LockError):
    """The lock ended before it was released, or a key does not hold its lease. Another client may hold it now."""


class NoSessionError(ConnectionError):
    """No server is reachable, or the session has ended and its locks are lost."""


class NoResponseError(ConnectionError):
    """The server did not respond in time. The session may still be alive."""


ERROR_CLASSES: Dict[str, Type[LockError]] = {
    "BUSY": LockBusyError,
    "TIMEOUT": LockBusyError,
    "DRAINING": ConnectionError,
    "STORE_UNAVAILABLE": ConnectionError,
    "SESSION_GONE": NoSessionError,
    "UNREACHABLE": NoSessionError,
    "STORE_MISMATCH": NoSessionError,
    "NOT_HELD": LockLostError,
    "BAD_REQUEST": InvalidRequestError,
    "DENIED": AccessDeniedError,
    "UNAUTHENTICATED": AccessDeniedError,
}


def invalid(message: str) -> InvalidRequestError:
    return InvalidRequestError(message, "BAD_REQUEST")


def from_response(body: Message) -> LockError:
    return ERROR_CLASSES.get(body["code"], LockError)(**body)


def as_timeout(error: LockError, message: str) -> LockBusyError:
    """Returns the error of an expired wait, with the details of the busy `error`."""
    timeout = LockBusyError(message)
    vars(timeout).update(vars(error), code="TIMEOUT", _detail=message)
    return timeout


def is_interrupt(error: LockError) -> bool:
    """
    Returns whether `error` was raised by a signal handler (through `lock.check()`, for example) rather than
    by the interrupted call. Only such errors have application frames in their traceback.
    """
    modules = (frame.f_globals for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(one.get("__package__") not in _OWN_PACKAGES and one is not vars(contextlib) for one in modules)


@contextlib.contextmanager
def ignoring(*refusals: Type[LockError]) -> Iterator[None]:
    """Suppresses the given error classes, unless a signal handler raised the error."""
    try:
        yield
    except refusals as error:
        if is_interrupt(error):
            raise


def sentence(message: str) -> str:
    """Adds a final period, unless the message ends with an embedded message that already has one."""
    return message if message.endswith((".", "?", "!")) else f"{message}."


def session_ended(why: str, code: str = "SESSION_GONE") -> NoSessionError:
    return NoSessionError(sentence(f"Session ended: {why}"), code, detail=why)
