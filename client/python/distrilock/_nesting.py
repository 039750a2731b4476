"""
Tracks the `with` blocks and callbacks that run under a lock, so that nested requests never hang, and closing
the client does not release a lock that is in use.

A section encloses a request only if both the context and the thread match, because a pool thread can serve
another request while a generator is suspended inside a block. A child task is enclosed, because its parent may be
awaiting it. It runs concurrently, however, so it shares only a lock that it could also hold beside its parent.
"""
from __future__ import annotations

import contextvars
import os
import re
import sys
import threading
from typing import Any, Dict, Generic, List, Optional, Set, Tuple, TypeVar

from ._errors import LockError, Message
from ._lock import BaseLock
from ._session import TrackedLock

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

    def enter(self, lock: LockT) -> None:
        """Raises LockLostError if the client is closing, because it may already have released the lock."""
        lock._start_work()
        self.thread, self.task = _current_thread(), _current_task()
        self.lock = lock
        lock._sections.append(self)
        # A section can exit in another context, so `enter` prunes the variable instead.
        _sections.set((self, *(outer for outer in _sections.get() if outer.lock)))

    def exit(self) -> None:
        """Passes the lock on if a generator or child task still shares it. Idempotent."""
        lock, self.lock = self.lock, None
        if lock is None:
            return
        lock._sections = [other for other in lock._sections if other.lock]
        if lock._sections and self.taken:
            lock._sections[0].taken.append(self.taken.pop())


_sections: contextvars.ContextVar[Tuple[Section[Any], ...]] = contextvars.ContextVar("distrilock", default=())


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
    return any(section.thread == _current_thread() for section in lock._sections)


def is_used_by_context(lock: TrackedLock) -> bool:
    """Whether the calling task runs in a section of `lock`, or was started by one that may be awaiting it."""
    return any(section in lock._sections for section in _sections.get())


def find_shared(scope: object, names: List[str], options: Message, reentrant: bool) -> Optional[BaseLock]:
    """
    Returns the lock of an enclosing section that serves the request. Two locks that could be held together
    need no `reentrant` for that, because sharing lets nothing run that they would have excluded.
    """
    conflicts = _conflicts(options)
    if conflicts is None:
        return None
    for lock, is_same_task in _enclosing(scope):
        if lock.mode == "NL" or not conflicts <= _CONFLICTS[lock.mode] or not _has_names(lock, names, options):
            continue
        if (reentrant and is_same_task) or (lock.mode not in conflicts and lock.held):
            lock.check()
            return lock
    return None


def check_nesting(scope: object, names: List[str], options: Message) -> None:
    """
    Raises DEADLOCK if the request could wait for an enclosing lock. It does so even without contention, so
    that the application's tests find the mistake.
    """
    for lock, _ in _enclosing(scope):
        if lock.held and _can_block(lock, names, options):
            raise LockError(
                f'Deadlock: this request could wait for the enclosing lock on "{lock.name}". Use '
                "lock(reentrant=True) in the thread or task of a block that holds all the requested names or "
                "slots, in the same or a stronger mode.",
                "DEADLOCK",
            )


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


def _enclosing(scope: object) -> List[Tuple[BaseLock, bool]]:
    """Returns the locks of this context and thread, innermost first, and whether each is the calling task's."""
    return [
        (lock, section.task is _current_task())
        for section in _sections.get()
        if (lock := section.lock) and section.thread == _current_thread()
        if lock._session._client._scope is scope and not lock._is_releasing
    ]


def _current_thread() -> Tuple[int, int]:
    return os.getpid(), threading.get_ident()


def _current_task() -> object:
    try:
        return sys.modules["asyncio"].current_task()  # Synchronous programs need not import asyncio.
    except (KeyError, AttributeError, RuntimeError):
        return None
