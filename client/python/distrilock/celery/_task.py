"""The base class of tasks that run under a lock."""
# Celery has no type annotations.
# mypy: disable-error-code="import-untyped,import-not-found", allow-subclassing-any, allow-untyped-decorators
from __future__ import annotations

import contextlib
import contextvars
import datetime
import inspect
import random
import re
from typing import Any, Dict, Mapping, NamedTuple, NoReturn, Optional, Sequence, Type, Union

from celery import Celery, Task, signals, states, uuid
from celery.backends.base import DisabledBackend
from celery.exceptions import Retry
from celery.utils.time import maybe_iso8601, maybe_make_aware

from .._errors import ConnectionError, LockBusyError, LockError, LockLostError, invalid
from .._options import AcquireOptions, Duration, to_seconds
from .._sync import Lock
from ._app import client_of, logger, reason_for
from ._names import Template, bind_arguments, check_template, digest, render
from ._unique import UniqueName

_SLOTS_MAX = 10_000
_RATE = re.compile(r"([0-9]+) ?/ ?([0-9.]*)([a-z]+)")
_BACKOFF_FACTOR = 1.5
_BACKOFF_STEPS_MAX = 9  # 38 s
# Redis and SQS deliver a message again if its countdown outlasts their visibility timeout.
_COUNTDOWN_SECONDS_MAX = 600
# Celery accepts any option for a task. The last three are those of celery-singleton and celery-once.
_MISPLACED_OPTIONS = {"lock", "slots", "rate", "unique", "unique_for", "unique_on", "lock_expiry", "once"}
_UNIQUE_FOR_DEFAULT = "1h"
_DEFERRALS_HEADER = "distrilock_deferrals"
_UNIQUE_HEADER = "distrilock_unique"


class _Run(NamedTuple):
    lock: Lock
    token: int


# The tasks that are running in this context, by name. A task can call another one directly.
_runs: contextvars.ContextVar[Mapping[str, _Run]] = contextvars.ContextVar("distrilock-celery")


class LockedTask(Task):
    """A task that runs under a lock. `locked` returns its subclasses."""

    _template: Template
    _lock_options: AcquireOptions
    _unique: Union[bool, Template]
    _unique_seconds: float

    @property
    def lock(self) -> Lock:
        """The lock or slot of the running task."""
        return self._run().lock

    @property
    def token(self) -> int:
        """
        The fencing token of the running task. Without slots or a rate, it is the lock's. With them, it orders the
        deliveries of this task, which may get different slots.
        """
        return self._run().token

    def _run(self) -> _Run:
        run = _runs.get({}).get(self.name)
        if run is None:
            raise _NotRunningError(f"{self.name} has its lock only while Celery or a direct call runs it.", "NOT_HELD")
        return run

    @classmethod
    def bind(cls, app: Celery) -> Celery:
        # Celery's `base` replaces the application's task class, from which Django's `delay_on_commit` comes.
        if not issubclass(cls, app.Task):
            cls.__bases__ += (app.Task,)
        return super().bind(app)

    def __init__(self) -> None:
        super().__init__()
        if not hasattr(self, "_template"):
            raise TypeError('LockedTask needs a name. Write base=locked("name").')
        for option in _MISPLACED_OPTIONS & vars(type(self)).keys():
            raise invalid(f"The task option {option} of {self.name} has no effect. Pass the options to locked().")
        self._signature = inspect.signature(self.run)
        for template in (type(self)._template, type(self)._unique):
            if not isinstance(template, bool):
                check_template(template, self.name, self._signature)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        runs = _runs.get({})
        # A task that calls itself directly still has the worker's request.
        is_delivery = not (self.request.called_directly or self.name in runs)
        with contextlib.ExitStack() as stack:
            try:
                run = self._acquire(stack, bind_arguments(self._signature, args, kwargs), is_delivery)
            except (LockBusyError, ConnectionError) as error:
                if not is_delivery or self.request.is_eager:
                    raise
                self._defer(error)
            stack.callback(_runs.reset, _runs.set({**runs, self.name: run}))
            return super().__call__(*args, **kwargs)

    def _acquire(self, stack: contextlib.ExitStack, arguments: inspect.BoundArguments, is_delivery: bool) -> _Run:
        client, name = client_of(self.app), render(type(self)._template, arguments)
        task_id = self.request.id if is_delivery else uuid()
        options: AcquireOptions = {**self._lock_options, "wait": 0, "reason": reason_for(task_id)}
        lock = fence = stack.enter_context(client.lock(name, **options))
        if "slots" in self._lock_options:  # A redelivery could otherwise run in another slot.
            fence = stack.enter_context(client.lock(f"{name}/task/{task_id}", wait=0, reason=options["reason"]))
        if self._unique and is_delivery:
            stack.enter_context(self._unique_name(arguments, is_own=True).running(task_id))
        return _Run(lock, fence.token)

    def _defer(self, error: LockError) -> NoReturn:
        """Sends the task again, like `retry`, but without counting a retry."""
        deferrals = _header(self.request, _DEFERRALS_HEADER) or 0
        # All refused tasks get the same `retry_after`. The growing spread keeps a backlog from returning at once.
        spread = random.uniform(0.5, 1.5) * _BACKOFF_FACTOR ** min(deferrals, _BACKOFF_STEPS_MAX)
        retry_after = error.retry_after if isinstance(error, LockBusyError) else None
        countdown = round(min(retry_after or 0, _COUNTDOWN_SECONDS_MAX) + spread, 1)
        if isinstance(error, ConnectionError):
            logger.warning("Cannot lock for %s, retrying in %s s: %s", self.name, countdown, error)
        headers = {**(self.request.headers or {}), _DEFERRALS_HEADER: deferrals + 1}
        self.signature_from_request(countdown=countdown, headers=headers).apply_async()
        raise Retry(exc=error, when=countdown)

    def apply_async(
        self, args: Optional[Sequence[Any]] = None, kwargs: Optional[Dict[str, Any]] = None,
        task_id: Optional[str] = None, *others: Any, **options: Any,
    ) -> Any:
        send = super().apply_async
        if not self._unique or self.app.conf.task_always_eager:
            return send(args, kwargs, task_id, *others, **options)
        request, args, kwargs = self.request, tuple(args or ()), kwargs or {}
        is_own = (task_id, args, kwargs) == (request.id, tuple(request.args or ()), request.kwargs)
        unique = self._unique_name(bind_arguments(self._signature, args, kwargs), is_own)
        options["headers"] = {**(options.get("headers") or {}), _UNIQUE_HEADER: unique.name}
        # A retry, chain, group or chord waits for this very message, so another task cannot stand in for it.
        may_be_dropped = not (task_id or options.get("link") or options.get("link_error"))
        with unique.pending_tasks() if may_be_dropped else contextlib.nullcontext([]) as pending:
            for other in pending:
                # A running task may enqueue its own successor.
                if other != request.id and not self._has_ended(other):
                    logger.info('Not sending %s, because task %s holds "%s".', self.name, other, unique.name)
                    return self.AsyncResult(other)
            task_id = task_id or uuid()
            with unique.queueing(task_id, self._unique_seconds + _delay_of(options), is_required=may_be_dropped):
                return send(args, kwargs, task_id, *others, **options)

    def _unique_name(self, arguments: inspect.BoundArguments, is_own: bool) -> UniqueName:
        # A delivery keeps its caller's name, because serializing the arguments can change their types.
        if is_own and (sent := _header(self.request, _UNIQUE_HEADER)):
            return UniqueName(client_of(self.app), sent)
        unique = type(self)._unique
        key = digest(arguments) if isinstance(unique, bool) else render(unique, arguments)
        return UniqueName(client_of(self.app), f"{render(type(self)._template, arguments)}/unique/{self.name}/{key}")

    def _has_ended(self, task_id: str) -> bool:
        """Whether the result backend knows that a task was killed or revoked, before its lock or lease has ended."""
        if isinstance(self.backend, DisabledBackend):
            return False
        return self.backend.get_state(task_id) in (states.FAILURE, states.REVOKED)


class _NotRunningError(LockLostError, AttributeError):
    """As an AttributeError, it lets `hasattr` and mocks inspect a task that is not running."""


def locked(
    name: Template, *, slots: Optional[int] = None, rate: Optional[str] = None, unique: Union[bool, Template] = False,
    unique_for: Optional[Duration] = None,
) -> Type[LockedTask]:
    """
    Returns the base class for a task that runs under a lock.

        @shared_task(base=locked("customer/{customer_id}"), bind=True)
        def rebill(self, customer_id):
            write_invoice(customer_id, self.token)

    If the lock is busy or the server is unavailable, the worker sends the task again with a countdown, which does not
    count as a retry. A direct or eager call raises the LockBusyError or ConnectionError instead. A task that has lost
    its lock fails with LockLostError when it returns.

    - `name`: a format string whose fields are the task's parameters, or a function that takes its arguments.
    - `slots`: lets this many tasks with the name run at a time.
    - `rate`: lets this many start in any window of time, such as "20/m" or "5/10s".
    - `unique`: while a task with the same arguments is queued or running, `delay` returns that task's result instead
      of sending another. To compare only some arguments, pass a format string or function, as for `name`.
    - `unique_for`: how long a unique task may be in the queue, besides its countdown, before it counts as lost.
      The default is one hour.

    Raises InvalidRequestError for an invalid option.
    """
    if not (callable(name) or (isinstance(name, str) and name)):
        raise invalid(f"Invalid name={name!r}: expected a format string or a function.")
    if not (callable(unique) or isinstance(unique, bool) or (isinstance(unique, str) and unique)):
        raise invalid(f"Invalid unique={unique!r}: expected True, a format string or a function.")
    if unique_for is not None and not unique:
        raise invalid("The option unique_for requires unique.")
    attributes = {
        "_template": name, "_lock_options": _limit_options(slots, rate), "_unique": unique,
        "_unique_seconds": to_seconds("unique_for", _UNIQUE_FOR_DEFAULT if unique_for is None else unique_for),
    }
    if attributes["_unique_seconds"] == 0:
        raise invalid(f"Invalid unique_for={unique_for!r}: expected more than 0.")
    return type("LockedTask", (LockedTask,), {**attributes, "__module__": __package__})


def _limit_options(slots: Optional[int], rate: Optional[str]) -> AcquireOptions:
    if rate is None:
        if slots is not None and (type(slots) is not int or not 1 <= slots <= _SLOTS_MAX):
            raise invalid(f"Invalid slots={slots!r}: expected an integer from 1 to {_SLOTS_MAX}.")
        return {} if slots is None else {"slots": slots}
    if slots is not None:
        raise invalid("Cannot combine slots and rate. A rate also limits how many tasks run at a time.")
    match = _RATE.fullmatch(rate) if isinstance(rate, str) else None
    with contextlib.suppress(LockError):
        if match and 1 <= int(match[1]) <= _SLOTS_MAX and (window := to_seconds("rate", (match[2] or "1") + match[3])):
            return {"slots": int(match[1]), "at_least": window}
    raise invalid(f'Invalid rate={rate!r}: expected 1 to {_SLOTS_MAX} tasks per time, such as "20/m" or "5/10s".')


def _header(request: Any, name: str) -> Any:
    return (request.headers or {}).get(name)


def _delay_of(options: Mapping[str, Any]) -> float:
    """Returns the seconds for which the options of `apply_async` hold a task back."""
    if options.get("countdown") or not options.get("eta"):
        return max(float(options.get("countdown") or 0), 0)
    eta: datetime.datetime = maybe_make_aware(maybe_iso8601(options["eta"]))
    return max((eta - datetime.datetime.now(datetime.timezone.utc)).total_seconds(), 0)


@signals.task_revoked.connect
def _dequeue_revoked(sender: object, request: Any, **_: object) -> None:
    """A worker discards a revoked or expired task without calling it."""
    if isinstance(sender, LockedTask) and (name := _header(request, _UNIQUE_HEADER)):
        UniqueName(client_of(sender.app), name).dequeue(request.id)
