"""The synchronous interface."""
from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from typing import TYPE_CHECKING, Any, Callable, Generator, Iterator, List, Optional, Type, TypeVar, cast

from . import _clock as clock
from ._block import BaseBlock
from ._client import BaseClient, DEFAULT_SCOPE, FAILOVER_SECONDS, TERM_SECONDS_MIN, close_clients, end_term
from ._errors import LockBusyError, LockError, Message, ignoring
from ._jobs import JobCall, JobContext, JobResult, Schedule
from ._lease import BaseLease, acquire_lease, find_lease
from ._lock import BaseLock, release_quietly
from ._nesting import Section, enclosing_fields, enter_handle, exit_handle, is_used_by_thread
from ._options import (
    AcquireOptions, CALLBACKS, Duration, HoldOptions, LeaseOptions, Names, OnceOptions, check_options,
)
from ._waiting import run, sleep
from ._watch import BaseWatch

if TYPE_CHECKING:
    from typing_extensions import Unpack

Function = TypeVar("Function", bound=Callable[..., Any])


class Lock(BaseLock):
    """
    A granted lock.

    - `token`: the fencing token. Send it with each write, and with each read that a write depends on. The
      protected resource should reject tokens lower than the highest it has seen. `tokens` has a token for
      each name, and `slots` for each semaphore slot.
    - `held`: True until the lock is released or lost.
    - `lost`: a threading.Event that is set when the lock is lost. On expiry, that is shortly before the
      server can grant the lock to another client.
    """

    def __enter__(self) -> Lock:
        enter_handle(self)
        return self

    def __exit__(self, _type: object, failure: object, *_: object) -> None:
        """Releases the lock. Raises LockLostError if it was lost, unless the block raised its own exception."""
        taken = exit_handle(self)
        if failure is not None:
            run(release_quietly(taken, failure))
        elif not taken or not run(self._release_after_work()):
            self.check()

    @property
    def lost(self) -> threading.Event:
        return _Lost(self)

    def release(self) -> bool:
        """
        Releases the lock. Returns False if it had already been lost. Raises LockError if the server could not
        release it. The lock counts as not held in every case, and you can safely call this again.

        While a block of another thread shares the lock, it stays held until that block has finished. A reader that
        shares the lock without `within` gives up only its own share.
        """
        return run(self._release())

    def convert(self, mode: str, wait: Optional[Duration] = None) -> None:
        """
        Changes the mode without releasing the lock. An upgrade also refreshes `values`.

            lock.convert("exclusive", wait=5)

        Raises LockLostError if the lock was lost. After any other LockError you keep the old mode,
        but an unresponsive server may still apply the change later, updating `mode` and `token`. After
        requesting a downgrade, always assume the weaker mode. Raises LockBusyError at once while another thread
        shares the lock without having passed it as `within`.
        """
        run(self._convert(mode, wait, enclosing_fields(self._session)))

    def renew(self, ttl: Optional[Duration] = None, *, at_least: Optional[Duration] = None) -> None:
        """
        Extends the lock by `ttl` from now (default: the current TTL). Renewal is automatic, so you
        need this only to change the TTL, or to replace the minimum hold by one that ends `at_least` from now.
        Raises LockLostError if the lock is not held.
        """
        run(self._renew(ttl, at_least))

    def set_value(self, text: str) -> None:
        """
        Stores up to 1,024 UTF-8 bytes, which later holders read from `values`. Requires a single name in mode
        PW or EX. Raises LockLostError if the lock is not held.
        """
        run(self._set_value(text))

    def _dispatch(self, callback: str, function: Callable[[Any], object]) -> None:
        thread = threading.Thread(
            target=lambda: _require_sync(callback, function(self)), name=callback, daemon=True
        )
        self._session.callbacks.append(thread)


class _Lost(threading.Event):
    """The `lock.lost` event."""

    def __init__(self, lock: Lock) -> None:
        super().__init__()
        self._lock = lock

    def is_set(self) -> bool:
        return self._lock._is_lost()

    def set(self) -> None:
        self._lock._lost.open()

    def wait(self, timeout: Optional[float] = None) -> bool:
        self._lock._lost.block(-1 if timeout is None else max(timeout, 0))
        return self.is_set()


class Lease(BaseLease):
    """
    A lock that belongs to a secret `key`. It outlives this process, a server restart and a failover, and ends
    when it is released or its TTL runs out. A `with` block releases it, unless it is an attempt and the block fails.
    In a forked child, this object behaves as if the lease had ended. Call `restore_lease` there.

    - `key`: the secret with which any client of the same subject renews or releases it. Do not log it.
    - `is_new`: whether the call that returned this object acquired it. False if the key already had it.
    - `attempt`: the number of the attempt that this object belongs to, or None.
    - `name`, `token`, `tokens`, `slot`, `slots`, `values`: as in `Lock`.
    """

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        """Releases the lease. Raises LockLostError if it had ended, unless the block raised its own exception."""
        if failure is not None and self.attempt is not None:
            return  # The retry needs the lease.
        with ignoring(*[LockError] if failure else []):
            if not self.release():
                self._raise_lost()

    def renew(self, ttl: Optional[Duration] = None, *, at_least: Optional[Duration] = None) -> None:
        """
        Makes the lease expire `ttl` from now (default: the current TTL). `at_least` replaces the minimum hold.
        If the lease has changed since this object last heard from the server, the call only extends it, because
        another process may rely on that change. Raises LockLostError if the lease has ended.
        """
        run(self._renew(ttl, at_least))

    def release(self) -> bool:
        """Releases the lease. Returns False if it had already ended. After a ConnectionError, call it again."""
        return run(self._release())


class Watch(BaseWatch):
    """An iterator of lock events. See `Client.watch`."""

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Message:
        event = run(self._next())
        if event is None:
            raise StopIteration
        return event


class Client(BaseClient[Lock]):
    """
    A client that connects on first use, so it is safe to create when a module loads. While no server is
    reachable, its calls raise ConnectionError, and it recovers by itself. It is thread-safe, and a forked child
    gets its own session. It is pickled as its servers and settings, without the access key, which the receiving
    process takes from its own environment or client config.

        client = distrilock.create_client("distrilock://a:13123,distrilock://b:13123")
        print(client.who("invoice/42")["held"])

    - `servers`: a list or comma-separated string of `distrilock://host:13123` or, for TLS,
      `distrilocks://host`. Default: DISTRILOCK_SERVER, or the client config file, which also supplies the
      access key and CA: DISTRILOCK_CLIENT_CONFIG, or client.json in ~/.config/distrilock or /etc/distrilock.
    - `prefix`: prepended to every lock name that you pass, and removed from the names that you receive.
    - `name`, `host`: shown to other clients and operators. Default: the program and host name.
    - `access_key`: a string, or a function that is called in another thread before each connection attempt.
      Default: the file in DISTRILOCK_ACCESS_KEY_FILE, or else DISTRILOCK_ACCESS_KEY.
    - `ca_file`: path of the PEM file with the CA certificates to trust. Default: DISTRILOCK_CA_FILE, or else
      the certificates in DISTRILOCK_CA.
    - `grace`: how long locks and queue positions survive after the server last heard from the client (default:
      the server's `--default-grace`, normally 30 s). With 0, they end with the connection. `connect` warns if the
      server grants less than you specify.
    - `connect_timeout`: how long to keep trying the servers, initially and whenever a request needs a new
      session. With `wait=0`, the call fails once every server has failed, or after 2 s. During a resume it also
      limits `who` and `raw_request`, whereas lock requests wait for the resume if the session holds or awaits
      any lock.

    Raises InvalidRequestError for an invalid address or duration.
    """

    _lock_class = Lock

    def _lock_factory(self, options: Message) -> Type[Lock]:
        for option in CALLBACKS:
            value = options.get(option)
            if value is not None and (not callable(value) or _is_lazy(value)):
                raise TypeError(f"Invalid {option}={value!r}: expected a synchronous function.")
        return Lock

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """
        Closes the client, ending all its locks and pending requests. Leases remain. Idempotent.

        Every lock is reported as lost. A lock whose `with` block or callback is running stays held until that has
        finished. `close` waits up to 10 s for other threads, and then returns with a RuntimeWarning, while the
        client keeps their locks in the background. It does not wait for the calling thread's own blocks.
        """
        for session in run(close_clients([self], is_used_by_thread)):
            session.join()

    def lock(
        self, names: Names, *, reentrant: bool = False, within: Optional[Lock] = None,
        **options: Unpack[AcquireOptions],
    ) -> _Block:
        """
        Holds a lock for the duration of a `with` block. Several names are acquired atomically.

            with client.lock("invoice/42", wait=30) as lock:
                rebill(lock.token)

        Raises the same errors as `acquire`. Raises LockLostError at the end of the block if the lock was
        lost, unless the block raised its own exception.

        With `reentrant`, reuses the lock of an enclosing block in this thread, including its options, if
        that lock has all the names in the same or a stronger mode. The outer block releases it. A shared lock
        inside a shared lock does this without the option, unless it has time limits or callbacks of its own.

        Another thread reuses a lock by passing it as `within`. Blocks that share a lock do not exclude each other,
        and the last of them releases it. Raises InvalidRequestError if the lock is another client's or does not
        cover the request, and LockLostError if it was released or lost.

        Also works as a decorator. Raises TypeError for a function that returns an awaitable or a generator,
        because its work would run after the release.
        """
        check_options(options)
        block = _Block(lambda: self._hold(Section(), names, reentrant, within, dict(options)), (), {})
        block._expect_use()
        return block

    def _hold(
        self, section: Section[Lock], names: Names, reentrant: bool, within: Optional[Lock], options: Message
    ) -> Generator[Lock, None, None]:
        try:
            lock = run(self._enter(names, section, reentrant, within, **options))
            yield lock
            section.exit()
            is_released = bool(section.taken) and run(lock._release_after_work())
            if not is_released and not section.has_left:
                lock.check()
        except BaseException as failure:
            section.exit()
            run(release_quietly(section.taken, failure))
            raise

    def once(
        self, name: str, work: Callable[[Lock, JobContext], object], *, schedule: Optional[Schedule] = None,
        every: Optional[Duration] = None, tz: Optional[str] = None, attempts: Optional[int] = None,
        start_next: bool = False, capture: bool = False, force: bool = False, **options: Unpack[OnceOptions],
    ) -> JobResult:
        """
        Calls `work(lock, context)` under a lock, unless it has already succeeded on any client in this period.

            client.once("nightly", lambda lock, context: backup(context.due), schedule="0 3 * * *")

        Pass one or several cron expressions as `schedule`, or a fixed period such as `every="1h"`. `tz` defaults
        to this host's time zone. If another client is running the job, waits until the period ends, or for `wait`.
        A call that is up to 5 s early waits instead of skipping.

        A run that fails or dies halfway is repeated, so make `work` idempotent. `attempts` (default 3) limits the
        runs per period on all clients together. `start_next` makes a new job wait for its next scheduled time,
        and `force` runs a job that would be skipped.

        The result is true if `work` ran, and otherwise its `skipped` says why not. If `work` raises, the exception
        propagates and its type is recorded. With `capture`, so is its message, which anyone who can list the job
        sees. Raises InvalidRequestError for an invalid schedule, and the same errors as `lock`.
        """
        job = JobCall(
            schedule=schedule, every=every, tz=tz, attempts=attempts, start_next=start_next, capture=capture,
            force=force,
        )
        result = self._call_job(job, name, work, options.copy())
        return self._call_job(job, name, work, options) if run(job.await_due_time()) else result

    def _call_job(
        self, job: JobCall, name: str, work: Callable[[Lock, JobContext], object], options: OnceOptions
    ) -> JobResult:
        run(job.prepare(self._session, options))
        with contextlib.ExitStack() as stack:
            try:
                lock = stack.enter_context(self.lock(name, reentrant=False, within=None, **options))
            except LockBusyError as error:
                if job.is_missed(error):
                    return JobResult("missed")
                raise
            context = run(job.start(lock))
            if isinstance(context, JobResult):
                return context
            try:
                _require_sync("once", work(lock, context))
            except BaseException as error:
                run(job.finish_with(lock, error))
                raise
            run(job.succeed(lock))
        return JobResult()

    def jobs(self, prefix: str = "") -> List[Message]:
        """Returns the jobs that `once` has recorded, as dicts with `name`, `status`, `nextDue` and `runs`."""
        return run(self._jobs(prefix))

    def pause_job(self, name: str) -> bool:
        """Makes every client skip a job, without alerts. Returns whether the job exists."""
        response = run(self._request("pauseJob", {"name": name}))
        return bool(response["found"])

    def resume_job(self, name: str) -> bool:
        """Ends a job's pause, and returns whether the job exists."""
        response = run(self._request("resumeJob", {"name": name}))
        return bool(response["found"])

    def remove_job(self, name: str) -> bool:
        """Deletes a retired job's record, and returns whether it existed."""
        response = run(self._request("removeJob", {"name": name}))
        return bool(response["removed"])

    def acquire(self, names: Names, **options: Unpack[AcquireOptions]) -> Lock:
        """
        Acquires and returns a lock, for cases where a `with` block does not fit.

            lock = client.acquire("invoice/42", wait=30)
            lock.release()

        Raises LockBusyError if someone else still has the lock after `wait`, ConnectionError if the server or
        its store is unavailable, InvalidRequestError for an invalid name or option, and a LockError with the
        code DEADLOCK if the request could wait for the lock of an enclosing block in this thread, or would
        deadlock with another program that waits for that lock.
        """
        taken: List[Lock] = []
        try:
            return run(self._acquire(names, taken, **options))
        except BaseException:
            run(release_quietly(taken))
            raise

    def lease(
        self, names: Names, *, ttl: Duration, key: Optional[str] = None, attempt: Optional[int] = None,
        **options: Unpack[LeaseOptions],
    ) -> Lease:
        """
        Acquires a lease: a lock that belongs to a secret key rather than to this client, and expires `ttl` after
        its grant or last renewal. Nothing renews it automatically.

            lease = client.lease("export/42", ttl="10m", wait=0)
            export.delay(lease.name, lease.key, lease.token)

        If your own `key` already has the lease, that lease is extended to at least `ttl` and returned, with
        `is_new` False. Use a key for only one acquisition of a name, unless everyone who restores the lease also
        has its token. With `only_new`, the call raises LockBusyError instead of extending a lease. With `attempt`, it
        also does what `start_attempt` does. Raises the same errors as `acquire`.
        """
        return run(acquire_lease(self, Lease, names, key, ttl=ttl, attempt=attempt, **options))

    def restore_lease(self, name: str, key: str, *, token: Optional[int] = None) -> Lease:
        """
        Returns the lease that `key` has on `name`, so that you can renew or release it. The workers of a job queue
        need `start_attempt`.

            with client.restore_lease("deploy", key, token=token) as lease:
                finish_deployment(lease.token)

        Raises LockLostError if the lease has ended, the key is wrong, or the lease has another `token`. Once the
        lease has an attempt, `token` is required.
        """
        return run(find_lease(self, Lease, "getLease", key, name=name, token=token))

    def start_attempt(
        self, name: str, key: str, *, attempt: int, token: Optional[int] = None, ttl: Optional[Duration] = None
    ) -> Lease:
        """
        Takes over the lease that `key` has on `name`, for one delivery of a queued job. The attempt has a higher
        fencing token, and earlier attempts can no longer renew or release the lease. No waiter gets in between.

            with client.start_attempt(name, key, attempt=deliveries, token=token) as lease:
                write_export(lease.token)

        The block releases the lease only if it succeeds, because a retry needs the lease.

        `attempt` is your queue's number for the delivery, from 0. Repeating the current number also starts a new
        attempt. `token` may be that of the grant or any attempt. The lease is extended to at least `ttl` (default:
        its current TTL). Raises LockLostError if a later attempt has started, or the lease has ended.
        """
        steps = find_lease(self, Lease, "startAttempt", key, name=name, attempt=attempt, token=token, ttl=ttl)
        return run(steps)

    def who(self, name: str) -> Message:
        """
        Returns a dict with the lists `held` and `waiting` for a name. If another program holds the lock file,
        `external` gives the mode, and is None otherwise.
        """
        return self.raw_request("who", name=name)

    def raw_request(self, op: str, **fields: Any) -> Message:
        """
        Sends a raw protocol request and returns the response. Durations here are in milliseconds.

            client.raw_request("break", name="a", token=7, reason="host is down")

        Raises LockError if the request is rejected, and InvalidRequestError for operations that would change this
        client's locks without updating their Lock objects.
        """
        return run(self._request(op, fields))

    def lead(
        self, name: str, work: Callable[[Lock], object], *, value: Optional[str] = None,
        failover: Duration = FAILOVER_SECONDS, **options: Unpack[HoldOptions],
    ) -> None:
        """
        Joins a leader election, and calls `work(lock)` for each term. `work` must stop once the lock is lost.

            def work(lock):
                while not lock.lost.wait(1):
                    schedule_jobs(lock.token)

            client.lead("scheduler", work, value="http://app1:8080")

        Campaigns again after each term and through outages, which it logs, and returns when the client is closed.
        An exception from `work` propagates, unless leadership was already lost. `leader` reports `value`.

        A leader that crashes, freezes or is cut off is replaced within `failover`, and outlasts a server outage
        of about half that time.
        """
        candidate, times = self._candidate(failover)
        self._lead(candidate, name, work, reason=value, **times, **options)

    def _lead(
        self, candidate: BaseClient[Lock], name: str, work: Callable[[Lock], object], **options: Any
    ) -> None:
        while True:
            section: Section[Lock] = Section()
            failure: Optional[Exception] = None
            try:
                lock = run(candidate._campaign(name, section.taken, **options))
                if lock is None:
                    return
                next_term = clock.now() + TERM_SECONDS_MIN
                try:
                    section.enter(lock)
                    _require_sync("lead", work(lock))
                except Exception:
                    if not lock._is_lost() or lock._process.is_parent:
                        raise
                end_term(lock)
            except Exception as error:
                failure = error
                raise
            finally:
                section.exit()
                run(release_quietly(section.taken, failure))
            if not self._is_closed:
                run(sleep(next_term - clock.now()))

    def leader(self, name: str) -> Optional[Message]:
        """Returns the current leader's `value`, `token`, `since` (Unix ms) and `client`, or None."""
        return run(self._leader(name))

    @contextlib.contextmanager
    def watch(self, prefix: str = "") -> Iterator[Watch]:
        """
        Streams the events of all names that start with `prefix`, from the start of the block.

            with client.watch("invoice/") as events:
                for event in events:
                    print(event["event"], event.get("name"))

        Each event has `event` (waiting, granted, converted, released, lost, broken or abandoned), `name` and
        `party`. `{"event": "resync"}` means that events were missed, for example during a disconnect. The
        iteration continues through outages, and ends when the watch or the client is closed.
        """
        with contextlib.closing(Watch(self, prefix)) as events:
            run(events._subscribe())
            yield events


class _ConnectedClient(Client):
    """
    Like `create_client`, but connects at once, for programs that want to fail early. Raises ConnectionError if
    no server is reachable, and AccessDeniedError if the access key is rejected.
    """

    def _on_created(self) -> None:
        try:
            run(self._open(stacklevel=5))
        except BaseException:
            self.close()
            raise


create_client = Client
connect = _ConnectedClient


def lock(
    names: Names, *, reentrant: bool = False, within: Optional[Lock] = None, **options: Unpack[AcquireOptions]
) -> _Block:
    """
    Like `Client.lock`, but uses a temporary connection. `wait` starts once connected.

        with distrilock.lock("backup", wait=0):
            backup()
    """
    check_options(options)
    block = _Block(functools.partial(_hold_temporarily, names, reentrant, within, dict(options)), (), {})
    block._expect_use()
    return block


def _hold_temporarily(
    names: Names, reentrant: bool, within: Optional[Lock], options: Message
) -> Generator[Lock, None, None]:
    # This is not a closure, because cloudpickle would then give a decorated function a copy of DEFAULT_SCOPE.
    section: Section[Lock] = Section()
    client = connect()
    try:
        client._scope = DEFAULT_SCOPE
        yield from client._hold(section, names, reentrant, within, dict(options))
    finally:
        for session in run(close_clients(client._finished_clients(section), is_used_by_thread)):
            session.join()


class _Block(BaseBlock, contextlib._GeneratorContextManager):  # type: ignore[type-arg]
    """Like the result of `contextlib.contextmanager`, but refuses to decorate coroutines and generators."""

    def __enter__(self) -> Lock:
        self._mark_used()
        if not hasattr(self, "args"):
            raise RuntimeError("This context manager is single-use. Call lock() for each with block.")
        return cast(Lock, super().__enter__())

    if not TYPE_CHECKING:  # Type checkers should still reject `async with`.

        def __aenter__(self, *_):
            self._mark_used()
            raise TypeError("This client is synchronous. For async with, use distrilock.aio.connect().")

        __aexit__ = __aenter__

    def __call__(self, work: Function) -> Function:
        self._mark_used()
        if _is_lazy(work):
            raise TypeError("lock() requires a synchronous function, not a coroutine or generator.")

        hold = self.func  # cloudpickle copies what `locked` refers to, and cannot copy this block's generator.

        @functools.wraps(work)
        def locked(*args: Any, **keywords: Any) -> Any:
            with _Block(hold, (), {}):
                # Also check the result, because another decorator may hide a coroutine or generator function.
                return _require_sync("lock", work(*args, **keywords))

        return cast(Function, locked)


def _is_lazy(function: object) -> bool:
    """Returns whether this is a coroutine or generator function, whose body does not run when called."""
    tests = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    try:
        return any(test(each) for test in tests for each in (function, type(function).__call__))
    except TypeError:  # raised for mocks that imitate a function
        return False


def _require_sync(caller: str, result: Any) -> Any:
    """Returns `result`, or raises TypeError if it is deferred work such as a coroutine or generator."""
    if inspect.iscoroutine(result):
        result.close()
    is_block = isinstance(result, contextlib._GeneratorContextManagerBase)
    if is_block or inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"{caller}() requires a synchronous function, not a coroutine or generator.")
    return result
