"""
Tracks the `lock()` blocks around the running code, for re-entrancy and self-deadlock errors.

A block counts only if both the context and the thread or task match. Child tasks inherit the context but run
concurrently, and a pool thread can serve another request while a generator is suspended inside a block.
"""
from __future__ import annotations

import contextvars
import os
import sys
import threading
from typing import Dict, Iterable, List, Optional, Set, Tuple

from ._errors import LockError, Message
from ._lock import BaseLock

_ALIASES = {"exclusive": "EX", "shared": "PR", "update": "PW"}
_CONFLICTS: Dict[str, Set[str]] = {
    "NL": set(),
    "CR": {"EX"},
    "CW": {"PR", "PW", "EX"},
    "PR": {"CW", "PW", "EX"},
    "PW": {"CW", "PR", "PW", "EX"},
    "EX": {"CR", "CW", "PR", "PW", "EX"},
}

_blocks: contextvars.ContextVar[Tuple[BaseLock, ...]] = contextvars.ContextVar("distrilock", default=())


def enter_block(scope: object, lock: BaseLock) -> None:
    lock._block_owner = _owner(scope)
    _blocks.set((lock, *(outer for outer in _blocks.get() if outer._block_owner)))


def exit_block(taken: Iterable[BaseLock]) -> None:
    # A block can exit in another context, so the next `enter_block` prunes the variable instead.
    for lock in taken:
        lock._block_owner = None


def find_reusable(scope: object, names: List[str], options: Message) -> Optional[BaseLock]:
    """Returns the lock of an enclosing block that covers the request. Raises LockLostError if it was lost."""
    conflicts = _conflicts(options)
    for lock in _enclosing(scope):
        if options.get("tree") and not lock._options.get("tree"):
            continue
        has_names = sum(name in lock.tokens for name in names) >= (options.get("any") or len(names) or 1)
        has_slots = len(lock.slots) >= (options.get("take") or 1) if options.get("slots") else not lock.slots
        if has_names and has_slots and conflicts is not None and conflicts <= _CONFLICTS[lock.mode]:
            lock.check()
            return lock
    return None


def check_self_deadlock(scope: object, names: List[str], options: Message) -> None:
    """Raises DEADLOCK if the request cannot be granted until an enclosing block exits."""
    locks = [lock for lock in _enclosing(scope) if lock.held]
    if not locks:
        return
    blocked = [name for name in names if _is_blocked([one for one in locks if name in one.tokens], options)]
    if blocked and len(names) - len(blocked) < (options.get("any") or len(names)):
        raise LockError(
            f'Deadlock: this thread or task already holds "{blocked[0]}". Use lock(reentrant=True) inside a '
            "block that holds all the requested names, in the same or a stronger mode.",
            "DEADLOCK",
        )


def _is_blocked(holders: List[BaseLock], options: Message) -> bool:
    slots = options.get("slots")
    if slots and holders and all(lock.slots for lock in holders):
        used = sum(slot < slots for lock in holders for slot in lock.slots)
        return bool(used + (options.get("take") or 1) > slots)
    return any(lock.mode in (_conflicts(options) or ()) for lock in holders)


def _conflicts(options: Message) -> Optional[Set[str]]:
    """Returns the modes that conflict with a request, or None if its mode is invalid."""
    mode = options.get("mode") or "EX"
    return _CONFLICTS.get(_ALIASES.get(mode, mode))


def _enclosing(scope: object) -> List[BaseLock]:
    return [lock for lock in _blocks.get() if not lock._is_releasing and lock._block_owner == _owner(scope)]


def _owner(scope: object) -> object:
    try:
        task = sys.modules["asyncio"].current_task()  # Synchronous programs need not import asyncio.
    except (KeyError, AttributeError, RuntimeError):
        task = None
    return scope, os.getpid(), threading.get_ident(), task
