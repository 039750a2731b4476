"""
Tracks the `with` blocks and callbacks that run under a lock, so that nested requests never hang silently, and
closing the client does not release a lock that is in use.

A request is nested for certain only if the context, the thread and the task of a section all match. The context
alone is a hint, because queues and pools run unrelated work in the context of whoever started their worker. The
thread alone proves nothing either: it can serve another request while a generator is suspended inside a block.
A hint never rejects a request, and never shares a lock that conflicts with it. This requires `within`.
"""
from __future__ import annotations

import logging
import re
import sys
import threading
import weakref
from typing import Any, Dict, Generic, Iterable, List, Optional, Set, Tuple, Type, TypeVar, cast

from . import _clock as clock
from ._errors import LockBusyError, LockError, LockLostError, Message, as_timeout, invalid, is_interrupt, sentence
from ._held import TrackedLock
from ._lock import BaseLock, Role, context_sections
from ._options import CALLBACKS
from ._process import Process, current_process
from ._session import Session
from ._waiting import Steps, T, with_alarm

WARNING_SECONDS = 2.0  # how long a request that seems nested waits before the client warns about it
OWN_LOCK_WAIT_SECONDS = 2.0  # how long a reader waits for its own lock before it shares one whose holder is done
PRIORITY_MAX = 1_000

_HOLD_OPTIONS = ("max_hold", "ttl", *CALLBACKS)  # These cannot apply to just one sharer of a lock.
_MIXED_ADVICE = "Synchronous and asyncio code cannot share a lock, so acquire it in only one of them."
_WIDEN_ADVICE = "Acquire all the names or slots in the outer lock, in the strongest mode needed."
_SLOT_ADVICE = "The two blocks then count as one. To count both, use take=2 or a second semaphore."
_ALIASES = {"exclusive": "EX", "shared": "PR", "update": "PW"}
_CONFLICTS: Dict[str, Set[str]] = {
    "NL": set(),
    "CR": {"EX"},
    "CW": {"PR", "PW", "EX"},
    "PR": {"CW", "PW", "EX"},
    "PW": {"CW", "PR", "PW", "EX"},
    "EX": {"CR", "CW", "PR", "PW", "EX"},
}
_AFTER_FIRST_SEGMENT = re.compile(r"(?<!^)/.*")

LockT = TypeVar("LockT", bound=BaseLock)


class Section(Generic[LockT]):
    """One block or callback. Several sections can share a lock, which the last of them releases."""

    def __init__(self) -> None:
        self.taken: List[LockT] = []  # what this section must release after `exit`
        self.lock: Optional[LockT] = None  # set while the section runs
        self.has_passed_on = False  # whether it has left the release of its own lock to another section
        self.has_left = False  # whether it has called `release` while other sections shared the lock

    def enter(self, lock: LockT, role: Role = Role.HOLDER, share: object = Role.HOLDER) -> None:
        """Raises LockLostError if the client is closing, because it may already have released the lock."""
        with lock._mutex:
            lock._start_work()
            self.thread, self.task, self.role = _current_thread(), _current_task(), role
            # On whose behalf the section runs: `Role.HOLDER`, or a token for each unrelated reader.
            self.share = share
            self.granted = weakref.ref(lock)  # remains after `exit`, without keeping the lock alive
            self.lock = lock
            lock._has_unrelated |= share is not Role.HOLDER
            if role is not Role.HOLDER:
                lock._guests.add(self)
            lock._sections[self] = None
            lock._has_block |= bool(self.taken)
        # A section can exit in another context, so `enter` prunes the variable instead.
        context_sections.set((self, *[outer for outer in context_sections.get() if outer.lock]))

    def join(self, lock: LockT, role: Role, share: object) -> bool:
        """Enters the lock of another section. Returns False if the lock has ended or cannot be shared now."""
        with lock._mutex:
            # Even a conversion that has failed here may still make the lock exclusive on the server.
            if lock._is_ending or not lock.held or (role is Role.UNRELATED and lock._conversion):
                return False
            # A follow-up can start after its reader has finished, and another reader has become a writer.
            if role is Role.INVITED and lock._converter not in (None, share):
                return False
            if role is Role.UNRELATED:
                lock._converter = None
            self.enter(lock, role, share)
        return True

    def leave(self, lock: LockT) -> None:
        """Stops using the lock. The caller holds its mutex."""
        lock._sections.pop(self, None)
        lock._guests.discard(self)
        lock._is_release_due |= lock in self.taken
        if not lock._guests:
            lock._has_unrelated = False

    def exit(self) -> None:
        """Passes the lock on if another section still shares it. Call it again after an interrupt."""
        lock = self.lock
        if lock is None:
            return
        with lock._mutex:
            self.leave(lock)
            lock._left_sections.discard(self)
            if lock._sections and lock in self.taken:
                self.has_passed_on = True
                self.taken.remove(lock)
            elif not lock._sections and lock._is_release_due:
                lock._is_ending = True
                self.taken[:] = [lock]
            elif not lock._sections:  # The lock is from `acquire`, and its holder will release it.
                lock._session.stop_work(lock)
            self.lock = None

    def is_callers(self) -> bool:
        """Whether the calling thread and task have entered this section, and still have its context."""
        return self.thread == _current_thread() and self.task is _current_task() and self in context_sections.get()


def enter_handle(lock: BaseLock) -> None:
    """Starts a `with` block on a lock that `acquire` has returned."""
    section: Section[BaseLock] = Section()
    section.taken.append(lock)
    section.enter(lock)
    lock._handle_sections.append(section)


def exit_handle(lock: BaseLock) -> List[BaseLock]:
    """Ends the block that `enter_handle` has started, and returns the lock if the block must release it."""
    if not lock._handle_sections:  # `ExitStack.push` does not enter the block.
        return [lock]
    section: Section[BaseLock] = lock._handle_sections.pop()
    section.exit()
    return section.taken


def is_used_by_thread(lock: TrackedLock) -> bool:
    """Whether a section of `lock` runs in the calling thread, and so cannot finish while that thread waits."""
    return any(section.thread == _current_thread() for section in list(lock._sections))


def is_used_by_context(lock: TrackedLock) -> bool:
    """Whether the calling task runs in a section of `lock`, or was started by one that may be awaiting it."""
    return any(section in lock._sections for section in context_sections.get())


def share_explicitly(
    section: Section[LockT], scope: object, lock_class: Type[LockT], within: object, names: List[str], options: Message
) -> LockT:
    """Starts a section under the lock that the caller has passed as `within`."""
    if not isinstance(within, lock_class):
        advice = f" {_MIXED_ADVICE}" if isinstance(within, BaseLock) else ""
        raise invalid(f"Invalid within={within!r}: expected a lock of this client.{advice}")
    within.check()
    subject = f"Invalid within: the {within.mode} lock on {_quoted(within.tokens)}"
    if within._session._client._scope is not scope:
        raise invalid(f"{subject} belongs to another client. Use the client that has acquired it.")
    if not _covers(within, names, options):
        raise invalid(f"{subject} does not cover the request for {_quoted(names)}. {_WIDEN_ADVICE}")
    # The lock may have been passed on by an unrelated reader, even by one that has finished since.
    share = next((outer.share for outer in context_sections.get() if outer.granted() is within), Role.HOLDER)
    if not section.join(within, Role.INVITED, share):
        within.check()
        raise LockLostError(f'Lock "{within.name}" was already released.', "NOT_HELD")
    return within


def find_shareable(
    scope: object, lock_class: Type[LockT], reentrant: bool, names: List[str], options: Message
) -> List[Tuple[Section[LockT], LockT]]:
    """
    Returns the enclosing sections whose lock a request can use, innermost first. Two locks that could be held
    together need no `reentrant` and no proof, because sharing lets nothing run that they would have excluded.
    """
    found: List[Tuple[Section[LockT], LockT]] = []
    for outer, lock in _enclosing(scope, names, options):
        if lock.mode == "NL" or not _covers(lock, names, options):
            continue
        is_compatible = lock.mode not in (_conflicts(options) or ())
        if outer.is_callers():
            if reentrant:
                lock.check()
            if reentrant or is_compatible:
                return [*found, (outer, cast(LockT, lock))]
        elif is_compatible and isinstance(lock, lock_class) and _admits_unrelated(lock, options):
            found.append((outer, lock))
    return found


def share_enclosing(section: Section[LockT], shareable: List[Tuple[Section[LockT], LockT]]) -> Optional[LockT]:
    """Starts a section under one of the locks from `find_shareable`, or returns None if none can be shared now."""
    for outer, lock in shareable:
        role, share = (Role.HOLDER, outer.share) if outer.is_callers() else (Role.UNRELATED, object())
        if section.join(lock, role, share):
            return lock
    return None


def own_lock_wait(outer: Section[LockT], lock: LockT, options: Message) -> Optional[float]:
    """
    Returns how long a reader waits for its own lock before it shares `lock`, or None to share at once. Readers that
    each start the next would keep one grant for ever and starve a writer. And a sharer would have the holder's time
    limits and callbacks instead of its own.
    """
    if outer.is_callers():
        return None
    # If an owner waited behind a writer that waits for the same owner, the server would report a deadlock.
    if (lock._passed_for or lock)._is_release_due and options.get("owner") is None:
        return OWN_LOCK_WAIT_SECONDS
    return 0 if has_hold_options(options) or has_hold_options(lock._options) else None


def has_hold_options(options: Message) -> bool:
    """Whether a request has time limits or callbacks, which need a grant of its own."""
    return any(options.get(key) for key in _HOLD_OPTIONS)


def _admits_unrelated(lock: BaseLock, options: Message) -> bool:
    """
    Whether a task that may be unrelated can share `lock`. Without a block, nothing would keep that task from
    releasing it. And the task can keep the lock after its owner has moved on. The server would still count the lock
    as that owner's, and report a deadlock that does not exist.
    """
    return lock._has_block and lock._options.get("owner") in (None, options.get("owner"))


def enclosing_fields(session: Session) -> Message:
    """
    Returns the request fields that tell the server which blocks surround a wait, so that it can detect a deadlock
    with other programs [P-195]. Another client's block is only a hint: tests use a second client in one thread to
    play a rival, and expect its wait to time out.
    """
    count_max = session.hello["limits"].get("enclosingMax", 0)
    proven: List[Message] = []
    hints: List[Message] = []
    for section in context_sections.get():
        if len(proven) >= count_max:
            break
        if (lock := section.lock) and not section.has_left and not lock._process.is_parent and lock.held:
            is_proven = section.is_callers() and lock._session._client._scope is session._client._scope
            outer = {"session": lock._session.hello["session"], "lock": lock._id, "proven": is_proven}
            (proven if is_proven else hints).append(outer)
    enclosing = (proven + hints)[:count_max]
    return {"enclosing": enclosing} if enclosing else {}


def guard_wait(
    scope: object, lock_class: Type[BaseLock], names: List[str], options: Message, acquiring: Steps[T]
) -> Steps[T]:
    """
    Runs `acquiring`, unless it could wait for a lock of the calling thread and task. That raises DEADLOCK even
    without contention, so that the application's tests find the mistake. A request that only seems nested waits,
    but a long wait logs a warning, and a timeout explains the likely cause.
    """
    enclosing = _enclosing(scope, names, options)
    blockers = [(outer, lock) for outer, lock in enclosing if lock.held and _can_block(lock, names, options)]
    return _guard_blocked_wait(blockers, lock_class, names, options, acquiring) if blockers else acquiring


def _guard_blocked_wait(
    blockers: List[Tuple[Section[Any], BaseLock]], lock_class: Type[BaseLock], names: List[str], options: Message,
    acquiring: Steps[T],
) -> Steps[T]:
    for outer, lock in blockers:
        if outer.is_callers():
            advice = _advise(lock, names, options, "To share it, use lock(reentrant=True).")
            text = f'Deadlock: this request could wait for the enclosing lock on "{lock.name}". {advice}'
            raise LockError(text, "DEADLOCK")

    def find_blocker() -> Optional[BaseLock]:
        return next((lock for outer, lock in blockers if outer in lock._sections and lock.held), None)

    def warn() -> None:
        blocker = find_blocker()
        if blocker is None:
            return
        with blocker._mutex:
            has_warned, blocker._has_warned = blocker._has_warned, True
        if not has_warned:
            logging.getLogger("distrilock").warning("%s", _describe(blocker, lock_class, names, options))

    try:
        return (yield from with_alarm(acquiring, clock.now() + WARNING_SECONDS, warn))
    except LockBusyError as error:
        blocker = find_blocker()
        if blocker is None or error.code != "TIMEOUT" or is_interrupt(error):
            raise
        hint = _describe(blocker, lock_class, names, options)
        raise as_timeout(error, f"{sentence(str(error))} {hint}") from None


def _describe(lock: BaseLock, lock_class: Type[BaseLock], names: List[str], options: Message) -> str:
    if not isinstance(lock, lock_class):
        advice = _MIXED_ADVICE
    else:
        advice = _advise(lock, names, options, "To share the outer lock, pass it to lock() as within=lock.")
    return (
        f"The request for {_quoted(names)} seems to be nested in the block that holds {_quoted(lock.tokens)}. "
        f"If that block waits for the request, they wait for each other. {advice}"
    )


def _advise(lock: BaseLock, names: List[str], options: Message, how_to_share: str) -> str:
    if not _covers(lock, names, options):
        return _WIDEN_ADVICE
    return f"{how_to_share} {_SLOT_ADVICE}" if lock.slots else how_to_share


def _quoted(names: Iterable[str]) -> str:
    return ", ".join(f'"{name}"' for name in names)


def _covers(lock: BaseLock, names: List[str], options: Message) -> bool:
    """Whether `lock` already provides everything that a request asks for."""
    conflicts = _conflicts(options)
    return conflicts is not None and conflicts <= _CONFLICTS[lock.mode] and _has_names(lock, names, options)


def _has_names(lock: BaseLock, names: List[str], options: Message) -> bool:
    """Whether `lock` covers the names, paths or slots of a request."""
    is_tree = options.get("tree")
    if is_tree and not lock._options.get("tree"):
        return False
    parents = tuple(f"{path}/" for path in lock.tokens) if is_tree else ()
    held = sum(name in lock.tokens or name.startswith(parents) for name in names)
    has_slots = len(lock.slots) >= (options.get("take") or 1) if options.get("slots") else not lock.slots
    return has_slots and held >= (options.get("any") or len(names) or 1)


def _can_block(lock: BaseLock, names: List[str], options: Message) -> bool:
    """
    Whether a request could wait until `lock` is released. The two need not conflict: the request would queue
    behind a third one that waits for `lock`, such as a writer between two readers.
    """
    if not _conflicts(options) or lock.mode == "NL":
        return False
    are_paths = options.get("tree") and lock._options.get("tree")

    def queue_of(name: str) -> str:  # All paths with the same first segment have a queue in common.
        return _AFTER_FIRST_SEGMENT.sub("", lock._session._client._prefix + name) if are_paths else name

    queues = set(map(queue_of, lock.tokens))
    return sum(queue_of(name) not in queues for name in names) < (options.get("any") or len(names))


def _conflicts(options: Message) -> Optional[Set[str]]:
    """Returns the modes that conflict with a request, or None if its mode is invalid."""
    mode = options.get("mode") or "EX"
    return _CONFLICTS.get(_ALIASES.get(mode, mode))


def _enclosing(scope: object, names: List[str], options: Message) -> List[Tuple[Section[Any], BaseLock]]:
    """Returns the running sections of this context whose locks may cover or block a request, innermost first."""
    is_tree, wanted = options.get("tree"), set(names)
    return [
        (section, lock)
        for section in context_sections.get()
        if (lock := section.lock) and (is_tree or not lock.tokens.keys().isdisjoint(wanted))
        if not section.has_left and not lock._process.is_parent
        if lock._session._client._scope is scope and not lock._is_releasing
    ]


def _current_thread() -> Tuple[Process, int]:
    return current_process(), threading.get_ident()


def _current_task() -> object:
    try:
        return sys.modules["asyncio"].current_task()  # Synchronous programs need not import asyncio.
    except (KeyError, AttributeError, RuntimeError):
        return None
