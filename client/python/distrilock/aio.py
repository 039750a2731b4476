"""
The asyncio interface. It has the same options and errors as `distrilock.Client` and `distrilock.Lock`.

    async with distrilock.aio.create_client() as client:
        async with client.lock("invoice/42", wait="30s") as lock:
            await rebill(lock.token)

You can cancel any call: a pending request is withdrawn, a concurrent grant is released, and a release that
has started completes in the background. One thread per session renews locks, even while the loop is blocked.
"""
from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from typing import (
    TYPE_CHECKING, Any, AsyncIterator, Awaitable, Callable, Generator, List, Optional, Set, TypeVar, cast,
)

from . import _clock as clock
from ._block import BaseBlock
from ._client import BaseClient, DEFAULT_SCOPE, FAILOVER_SECONDS, TERM_SECONDS_MIN, close_clients, end_term
from ._errors import LockBusyError, LockError, Message, ignoring
from ._jobs import JobCall, JobContext, JobResult, Schedule
from ._lease import BaseLease, acquire_lease, find_lease
from ._lock import BaseLock, release_quietly
from ._nesting import Section, enclosing_fields, enter_handle, exit_handle, is_used_by_context
from ._options import (
    AcquireOptions, CALLBACKS, Duration, HoldOptions, LeaseOptions, Names, OnceOptions, check_options,
)
from ._waiting import Latch, Steps, T, call_in_loop
from ._watch import BaseWatch

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["Client", "Lease", "Lock", "Watch", "connect", "create_client", "lock"]

Function = TypeVar("Function", bound=Callable[..., Awaitable[Any]])

_callback_tasks: Set[asyncio.Future[Any]] = set()  # The event loop keeps only weak references to tasks.


async def _run(steps: Steps[T]) -> T:
    """Runs an operation to completion, suspending the calling task."""
    try:
        while True:
            latch, timeout = next(steps)
            await _wait(latch, timeout)
    except StopIteration as stop:
        return cast(T, stop.value)
    finally:
        steps.close()


async def _wait(latch: Latch, timeout: float) -> None:
    if latch.is_open:
        return
    loop = asyncio.get_running_loop()
    woken = loop.create_future()
    resolve = functools.partial(_resolve, woken)
    wake = functools.partial(call_in_loop, loop, resolve)
    timer = None if timeout < 0 else loop.call_later(timeout, resolve)
    latch.wakers.add(wake)
    try:
        if not latch.is_open:
            await woken
    finally:
        latch.wakers.discard(wake)
        if timer is not None:
            timer.cancel()


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class Lock(BaseLock):
    """A granted lock. See `distrilock.Lock`. Losing the lock does not cancel your task."""

    def __init__(self, loop: asyncio.AbstractEventLoop, *grant: Any) -> None:
        self._loop = loop
        super().__init__(*grant)

    async def __aenter__(self) -> Lock:
        enter_handle(self)
        return self

    async def __aexit__(self, _type: object, failure: object, *_: object) -> None:
        taken = exit_handle(self)
        if failure is not None:
            await _run(release_quietly(taken, failure))
        elif not taken or not await _run(self._release_after_work()):
            self.check()

    @property
    def lost(self) -> _Lost:
        """Like an asyncio.Event: use `lock.lost.is_set()` or `await lock.lost.wait()`."""
        return _Lost(self)

    async def release(self) -> bool:
        """Releases the lock. Returns False if it had already been lost."""
        return await _run(self._release())

    async def convert(self, mode: str, wait: Optional[Duration] = None) -> None:
        """
        Changes the mode without releasing the lock. A cancelled conversion may still complete, updating
        `mode` and `token`, so assume the weaker of the two modes.
        """
        await _run(self._convert(mode, wait, enclosing_fields(self._session)))

    async def renew(self, ttl: Optional[Duration] = None, *, at_least: Optional[Duration] = None) -> None:
        """Extends the lock by `ttl` from now. Renewal is automatic, so you need this only to change it."""
        await _run(self._renew(ttl, at_least))

    async def set_value(self, text: str) -> None:
        """Stores up to 1,024 UTF-8 bytes, which later holders read from `values`."""
        await _run(self._set_value(text))

    def _dispatch(self, callback: str, function: Callable[[Any], object]) -> None:
        async def call() -> None:
            result = function(self)
            if inspect.isawaitable(result):
                await result

        def start() -> None:
            task = asyncio.create_task(call(), name=callback)
            _callback_tasks.add(task)
            task.add_done_callback(_callback_tasks.discard)

        call_in_loop(self._loop, start)


class _Lost:
    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    def is_set(self) -> bool:
        return self._lock._is_lost()

    async def wait(self) -> bool:
        return await _run(self._lock._lost.wait())


class Lease(BaseLease):
    """A lock that belongs to a secret key. See `distrilock.Lease`."""

    async def __aenter__(self) -> Lease:
        return self

    async def __aexit__(self, failure: object, *_: object) -> None:
        if failure is not None and self.attempt is not None:
            return  # The retry needs the lease.
        with ignoring(*[LockError] if failure else []):
            if not await self.release():
                self._raise_lost()

    async def renew(self, ttl: Optional[Duration] = None, *, at_least: Optional[Duration] = None) -> None:
        """Makes the lease expire `ttl` from now. See `distrilock.Lease.renew`."""
        await _run(self._renew(ttl, at_least))

    async def release(self) -> bool:
        """Releases the lease. Returns False if it had already ended."""
        return await _run(self._release())


class Watch(BaseWatch):
    """An asynchronous iterator of lock events. Cancelling a read loses no event."""

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Message:
        event = await _run(self._next())
        if event is None:
            raise StopAsyncIteration
        return event


class Client(BaseClient[Lock]):
    """
    Takes the same arguments as `distrilock.Client`. Connects on first use.

        client = distrilock.aio.create_client()
        await client.close()

    Callbacks such as `on_lost` run on the event loop that acquired the lock, and may be coroutine functions.
    """

    _lock_class = Lock

    def _lock_factory(self, options: Message) -> Callable[..., Lock]:
        for option in CALLBACKS:
            value = options.get(option)
            if value is not None and not callable(value):
                raise TypeError(f"Invalid {option}={value!r}: expected a function.")
        return functools.partial(Lock, asyncio.get_running_loop())

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Like `distrilock.Client.close`, and waits up to 10 s for the blocks and callbacks of other tasks."""
        await _run(close_clients([self], is_used_by_context))

    def lock(
        self, names: Names, *, reentrant: bool = False, within: Optional[Lock] = None,
        **options: Unpack[AcquireOptions],
    ) -> _Block:
        """
        Holds a lock for the duration of an `async with` block or a decorated coroutine function. With
        `reentrant`, reuses the lock of an enclosing block in the same task. Another task, even a child, waits for
        the lock unless it passes the lock as `within`, or both are readers. See `distrilock.Client.lock`.
        """
        check_options(options)
        block = _Block(lambda: self._hold(Section(), names, reentrant, within, dict(options)))
        block._expect_use()
        return block

    @contextlib.asynccontextmanager
    async def _hold(
        self, section: Section[Lock], names: Names, reentrant: bool, within: Optional[Lock], options: Message
    ) -> AsyncIterator[Lock]:
        try:
            lock = await _run(self._enter(names, section, reentrant, within, **options))
            yield lock
            section.exit()
            is_released = bool(section.taken) and await _run(lock._release_after_work())
            if not is_released and not section.has_left:
                lock.check()
        except BaseException as failure:
            section.exit()
            await _run(release_quietly(section.taken, failure))
            raise

    async def acquire(self, names: Names, **options: Unpack[AcquireOptions]) -> Lock:
        """Acquires and returns a lock, for cases where an `async with` block does not fit."""
        taken: List[Lock] = []
        try:
            return await _run(self._acquire(names, taken, **options))
        except BaseException:
            await _run(release_quietly(taken))
            raise

    async def lease(
        self, names: Names, *, ttl: Duration, key: Optional[str] = None, attempt: Optional[int] = None,
        **options: Unpack[LeaseOptions],
    ) -> Lease:
        """Acquires a lock that belongs to a secret key. See `distrilock.Client.lease`."""
        return await _run(acquire_lease(self, Lease, names, key, ttl=ttl, attempt=attempt, **options))

    async def restore_lease(self, name: str, key: str, *, token: Optional[int] = None) -> Lease:
        """Returns the lease that `key` has on `name`. See `distrilock.Client.restore_lease`."""
        return await _run(find_lease(self, Lease, "getLease", key, name=name, token=token))

    async def start_attempt(
        self, name: str, key: str, *, attempt: int, token: Optional[int] = None, ttl: Optional[Duration] = None
    ) -> Lease:
        """Takes over a lease for one delivery of a queued job. See `distrilock.Client.start_attempt`."""
        steps = find_lease(self, Lease, "startAttempt", key, name=name, attempt=attempt, token=token, ttl=ttl)
        return await _run(steps)

    async def once(
        self, name: str, work: Callable[[Lock, JobContext], Awaitable[object]], *, schedule: Optional[Schedule] = None,
        every: Optional[Duration] = None, tz: Optional[str] = None, attempts: Optional[int] = None,
        start_next: bool = False, capture: bool = False, force: bool = False, **options: Unpack[OnceOptions],
    ) -> JobResult:
        """Like `distrilock.Client.once`, but awaits `work`. A cancelled run is recorded as interrupted."""
        job = JobCall(
            schedule=schedule, every=every, tz=tz, attempts=attempts, start_next=start_next, capture=capture,
            force=force,
        )
        result = await self._call_job(job, name, work, options.copy())
        return await self._call_job(job, name, work, options) if await _run(job.await_due_time()) else result

    async def _call_job(
        self, job: JobCall, name: str, work: Callable[[Lock, JobContext], Awaitable[object]], options: OnceOptions
    ) -> JobResult:
        await _run(job.prepare(self._session, options))
        async with contextlib.AsyncExitStack() as stack:
            try:
                lock = await stack.enter_async_context(self.lock(name, reentrant=False, within=None, **options))
            except LockBusyError as error:
                if job.is_missed(error):
                    return JobResult("missed")
                raise
            context = await _run(job.start(lock))
            if isinstance(context, JobResult):
                return context
            try:
                await work(lock, context)
            except BaseException as error:
                await _run(job.finish_with(lock, error))
                raise
            await _run(job.succeed(lock))
        return JobResult()

    async def jobs(self, prefix: str = "") -> List[Message]:
        """Returns the jobs that `once` has recorded, as dicts with `name`, `status`, `nextDue` and `runs`."""
        return await _run(self._jobs(prefix))

    async def pause_job(self, name: str) -> bool:
        """Makes every client skip a job, without alerts. Returns whether the job exists."""
        response = await _run(self._request("pauseJob", {"name": name}))
        return bool(response["found"])

    async def resume_job(self, name: str) -> bool:
        """Ends a job's pause, and returns whether the job exists."""
        response = await _run(self._request("resumeJob", {"name": name}))
        return bool(response["found"])

    async def remove_job(self, name: str) -> bool:
        """Deletes a retired job's record, and returns whether it existed."""
        response = await _run(self._request("removeJob", {"name": name}))
        return bool(response["removed"])

    async def who(self, name: str) -> Message:
        """Returns a dict with the lists `held` and `waiting` for a name."""
        return await self.raw_request("who", name=name)

    async def raw_request(self, op: str, **fields: Any) -> Message:
        """Sends a raw protocol request and returns the response. Durations here are in milliseconds."""
        return await _run(self._request(op, fields))

    async def lead(
        self, name: str, work: Callable[[Lock], Awaitable[object]], *, value: Optional[str] = None,
        failover: Duration = FAILOVER_SECONDS, **options: Unpack[HoldOptions],
    ) -> None:
        """
        Like `distrilock.Client.lead`, but runs `work(lock)` in a task that is cancelled when leadership is
        lost. Cancel `lead` to leave the election: the lock is released once `work` has stopped.
        """
        candidate, times = self._candidate(failover)
        await self._lead(candidate, name, work, reason=value, **times, **options)

    async def _lead(
        self, candidate: BaseClient[Lock], name: str, work: Callable[[Lock], Awaitable[object]], **options: Any
    ) -> None:
        while True:
            section: Section[Lock] = Section()
            failure: Optional[Exception] = None
            try:
                lock = await _run(candidate._campaign(name, section.taken, **options))
                if lock is None:
                    return
                next_term = clock.now() + TERM_SECONDS_MIN
                await self._run_term(section, lock, work)
            except Exception as error:
                failure = error
                raise
            finally:
                section.exit()
                await _run(release_quietly(section.taken, failure))
            if not self._is_closed:
                await asyncio.sleep(next_term - clock.now())

    async def _run_term(self, section: Section[Lock], lock: Lock, work: Callable[[Lock], Awaitable[object]]) -> None:
        async def call() -> None:
            section.enter(lock)
            await work(lock)

        async def cancel_on_loss() -> None:
            await lock.lost.wait()
            term.cancel()

        term, monitor = asyncio.create_task(call()), asyncio.create_task(cancel_on_loss())
        try:
            # `gather` forwards our own cancellation, and raises it only after `term` has finished.
            await asyncio.gather(term, return_exceptions=True)
        finally:
            monitor.cancel()
        if not lock._is_lost() or lock._process.is_parent:
            term.result()
        end_term(lock)

    async def leader(self, name: str) -> Optional[Message]:
        """Returns the current leader's `value`, `token`, `since` (Unix ms) and `client`, or None."""
        return await _run(self._leader(name))

    @contextlib.asynccontextmanager
    async def watch(self, prefix: str = "") -> AsyncIterator[Watch]:
        """Like `distrilock.Client.watch`, with `async with` and `async for`."""
        with contextlib.closing(Watch(self, prefix)) as events:
            await _run(events._subscribe())
            yield events


class _ConnectedClient(Client):
    """Like `create_client`, but connects on `await` or `async with`, for programs that want to fail early."""

    def __await__(self) -> Generator[Any, None, Client]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Client:
        try:
            await _run(self._open(stacklevel=4))
        except BaseException:
            await self.close()
            raise
        return self


create_client = Client
connect = _ConnectedClient


def lock(
    names: Names, *, reentrant: bool = False, within: Optional[Lock] = None, **options: Unpack[AcquireOptions]
) -> _Block:
    """Like `Client.lock`, but uses a temporary connection. `wait` starts once connected."""
    check_options(options)
    block = _Block(functools.partial(_hold_temporarily, names, reentrant, within, dict(options)))
    block._expect_use()
    return block


@contextlib.asynccontextmanager
async def _hold_temporarily(
    names: Names, reentrant: bool, within: Optional[Lock], options: Message
) -> AsyncIterator[Lock]:
    # This is not a closure, because cloudpickle would then give a decorated function a copy of DEFAULT_SCOPE.
    section: Section[Lock] = Section()
    client = await connect()
    try:
        client._scope = DEFAULT_SCOPE
        async with client._hold(section, names, reentrant, within, dict(options)) as held:
            yield held
    finally:
        await _run(close_clients(client._finished_clients(section), is_used_by_context))


class _Block(BaseBlock):
    """A single-use context manager that is also a decorator, which contextlib's is not in Python 3.9."""

    _statement = "async with"

    def __init__(self, create: Callable[[], contextlib.AbstractAsyncContextManager[Lock]]) -> None:
        self._create = create
        self._entered: Optional[contextlib.AbstractAsyncContextManager[Lock]] = None

    async def __aenter__(self) -> Lock:
        self._mark_used()
        if self._entered is not None:
            raise RuntimeError("This context manager is single-use. Call lock() for each with block.")
        self._entered = self._create()
        return await self._entered.__aenter__()

    async def __aexit__(self, *failure: Any) -> None:
        assert self._entered is not None
        await self._entered.__aexit__(*failure)

    if not TYPE_CHECKING:  # Type checkers should still reject `with`.

        def __enter__(self, *_):
            self._refuse(TypeError, "This client is asynchronous.")

        __exit__ = __enter__

    def __call__(self, work: Function) -> Function:
        self._mark_used()
        create = self._create  # cloudpickle copies what `locked` refers to.

        @functools.wraps(work)
        async def locked(*args: Any, **keywords: Any) -> Any:
            async with create():
                return await work(*args, **keywords)

        return cast(Function, locked)
