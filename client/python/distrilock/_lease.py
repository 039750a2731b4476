"""
Leases: locks that belong to a secret key rather than to a session. The client keeps no state for them. A
lease object is a key, a name and the last state that the server reported.
"""
from __future__ import annotations

import math
import secrets
from functools import partial
from typing import Any, Callable, Dict, List, NoReturn, Optional, Protocol, Type, TypeVar

from . import _clock as clock
from ._errors import (
    ConnectionError, LockError, LockLostError, Message, NoSessionError, as_timeout, is_interrupt,
)
from ._nesting import guard_wait
from ._options import Duration, Names, check_options, to_fields, to_names, to_seconds
from ._process import Process, current_process
from ._requests import QUEUE_POSITION_LOST
from ._session import Session
from ._waiting import Steps, sleep

LATE_GRANTS_MAX = 3  # how many grants in a row may expire on their way; the TTL may be below the round trip


class LeaseClient(Protocol):
    """The part of a client that leases use."""

    _scope: object
    _lock_class: Type[Any]

    def _session(self, until: float = ..., is_try: bool = ...) -> Steps[Session]: ...

    def _lease_request(
        self, process: Process, op: str, fields: Message, on_repeat: Callable[[], object] = ...
    ) -> Steps[Message]: ...


def lease_session(process: Process, name: str, opening: Steps[Session]) -> Steps[Session]:
    """
    Returns the session for a request about a lease of `process`. A forked child has the lease's key too, and the
    server cannot tell it from the parent, so every lease request gets its session here.
    """
    check_process(process, name)
    session = yield from opening
    check_process(process, name)  # A signal handler may have forked during the wait.
    return session


def check_process(process: Process, name: str) -> None:
    process.check(f'The lease on "{name}"', "To use it in a forked child, call restore_lease() there.")


class BaseLease:
    """The part of a lease that the synchronous and asyncio interfaces share."""

    def __init__(self, client: LeaseClient, process: Process, key: str, state: Message, sent: float) -> None:
        parts = state.get("all", [state])
        self.key = key
        self.is_new: bool = state.get("new", False)
        self.attempt: Optional[int] = state.get("attempt")
        self.name: str = state["name"]
        self.mode: str = state["mode"]
        self.token: int = state["token"]
        self.tokens: Dict[str, int] = {part["name"]: part["token"] for part in reversed(parts)}
        self.slot: Optional[int] = state.get("slot")
        self.slots: Dict[int, int] = {part["slot"]: part["token"] for part in parts if "slot" in part}
        self.values: Dict[str, Message] = {part["name"]: part["value"] for part in parts if "value" in part}
        self._client = client
        self._process = process
        self._is_released = False
        self._version = 0
        self._update(state, sent)

    def __repr__(self) -> str:
        return f"<distrilock.Lease {self.name} {self.mode} token={self.token}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "A lease cannot be pickled. Pass lease.name, lease.key and lease.token, and call restore_lease() or "
            "start_attempt() in the other process."
        )

    def remaining(self) -> float:
        """
        Returns for how many more seconds you may rely on the lease, by this process's clock and with a safety
        margin. It knows nothing of renewals and releases by other processes, nor of a break. Returns 0 in a
        forked child.
        """
        return 0 if self._process.is_parent else max(self._until - clock.now(), 0)

    def _update(self, state: Message, sent: float) -> None:
        until = clock.deadline_of(sent, state["expiresIn"] / 1000)
        if state["version"] >= self._version:  # The responses to concurrent calls can arrive in any order.
            self._version, self._until = state["version"], until

    def _reference(self) -> Message:
        return {"key": self.key, "name": self.name, "token": self.token}

    def _renew(self, ttl: Optional[Duration], at_least: Optional[Duration] = None) -> Steps[None]:
        if ttl is not None:  # A shorter TTL may take effect although its response never arrives.
            self._until = min(self._until, clock.deadline_of(clock.now(), to_seconds("ttl", ttl)))
        fields = to_fields(ttl=ttl, at_least=at_least)
        try:
            yield from self._request("renewLease", {**fields, "version": self._version})
        except LockError as error:
            if error.code != "STALE_VERSION":
                raise
            # Without a version, the renewal cannot shorten what the later change has promised [P-147].
            yield from self._request("renewLease", fields)

    def _request(self, op: str, fields: Message) -> Steps[None]:
        sent = clock.now()
        try:
            state = yield from self._client._lease_request(self._process, op, {**self._reference(), **fields})
            self._update(state, sent)
        except LockLostError:
            self._until = -math.inf
            raise

    def _release(self) -> Steps[bool]:
        self._until = -math.inf
        fields = {**self._reference(), "version": self._version}
        while not self._is_released:
            repeats: List[bool] = []
            try:
                on_repeat = partial(repeats.append, True)
                yield from self._client._lease_request(self._process, "releaseLease", fields, on_repeat)
            except LockError as error:
                if error.code == "STALE_VERSION":
                    fields["version"] = error._version
                    continue
                if not isinstance(error, LockLostError) or is_interrupt(error):
                    raise
                if not repeats:  # Otherwise the first attempt may have succeeded without its response arriving.
                    return False
            self._is_released = True
        return True

    def _raise_lost(self) -> NoReturn:
        check_process(self._process, self.name)
        raise LockLostError(f'The lease on "{self.name}" had ended before it was released.', "NOT_HELD")


LeaseT = TypeVar("LeaseT", bound=BaseLease)


def _attempt_id(options: Message) -> Message:
    """Returns the option that tells this call's resends from a redelivery with the same number [P-204]."""
    return {} if options.get("attempt") is None else {"attempt_id": secrets.token_hex(16)}


def find_lease(client: LeaseClient, create: Callable[..., LeaseT], op: str, key: str, **options: Any) -> Steps[LeaseT]:
    """Returns an existing lease. `op` is getLease or startAttempt."""
    process, sent = current_process(), clock.now()
    state = yield from client._lease_request(process, op, to_fields(key=key, **options, **_attempt_id(options)))
    return create(client, process, key, state, sent)


def acquire_lease(
    client: LeaseClient, create: Callable[..., LeaseT], names: Names, key: Optional[str], **options: Any
) -> Steps[LeaseT]:
    """Waits for a lease."""
    wait = options.pop("wait", None)
    wait = None if wait is None else to_seconds("wait", wait)
    if any(option.startswith("on_") for option in options):
        raise TypeError("A lease has no callbacks, because nothing monitors it.")
    check_options(options.keys() - {"attempt", "only_new"})
    names = to_names(names)
    acquiring = _wait_for_lease(client, create, names, key, wait, options)
    if wait == 0:
        return (yield from acquiring)
    return (yield from guard_wait(client._scope, client._lock_class, names, options, acquiring))


def _wait_for_lease(
    client: LeaseClient, create: Callable[..., LeaseT], names: List[str], key: Optional[str], wait: Optional[float],
    options: Message,
) -> Steps[LeaseT]:
    """Repeats the request if its session ends, or if the grant expires on its way."""
    process = current_process()
    until = math.inf if wait is None else clock.now() + wait
    deadline = clock.now() + clock.RESPONSE_SECONDS if wait == 0 else until
    is_key_shared = key is not None
    key = secrets.token_hex(16) if key is None else key
    fields = to_fields(**options, **_attempt_id(options), names=names, key=key, key_generated=not is_key_shared)
    late_grants = 0
    if is_key_shared:  # Lets the server tell this call's retries from other users of the key.
        fields["idempotencyKey"] = secrets.token_hex(16)
    while True:
        session = yield from lease_session(process, ", ".join(names), client._session(deadline, is_try=wait == 0))
        sent = clock.now()
        try:
            state = yield from session.request("lease", fields, None if wait is None else max(until - sent, 0))
            lease = create(client, process, key, {**state, "new": state["new"] or not is_key_shared}, sent)
            try:
                # After a wait, the server may require a renewal [P-113], and the time of the grant is unknown.
                is_late = clock.now() - sent > state["ttl"] / 10_000
                if lease.is_new and (is_late or state["expiresIn"] < 0.9 * state["ttl"]):
                    yield from lease._renew(None)
                elif is_late:
                    yield from lease._request("getLease", {})
            except BaseException as error:
                is_own = not is_key_shared or options.get("only_new")
                if is_own and (not isinstance(error, LockError) or is_interrupt(error)):
                    session.release_lease(lease._reference())
                raise
            return lease
        except LockError as error:
            if is_interrupt(error):
                raise
            if wait and sent >= until and error.code == "BUSY":  # The last request of a wait is sent as a try.
                raise as_timeout(error, str(error)) from error
            if error.code == "STALE_TOKEN" and not isinstance(error, LockLostError):  # A later attempt has started.
                raise LockLostError(str(error), error.code) from None
            if isinstance(error, LockLostError) and (late_grants := late_grants + 1) < LATE_GRANTS_MAX:
                if is_key_shared:
                    fields["idempotencyKey"] = secrets.token_hex(16)
            elif error.code != "DRAINING" and not (isinstance(error, NoSessionError) and session.end):
                raise
            if options.get("supersede") or clock.now() >= deadline:
                text = QUEUE_POSITION_LOST if options.get("supersede") else str(error)
                raise ConnectionError(text, "UNREACHABLE") from error
        yield from sleep(clock.backoff(0))
