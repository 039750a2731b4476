"""
Tells a process's own handles from those that it has inherited through a fork.

A child gets a copy of every lock, lease, job and election of its parent, and runs their cleanup code when it leaves
the parent's `with` blocks, for example with `sys.exit`. The parent still relies on them, so each handle records the
process that created it, and does nothing in any other.
"""
from __future__ import annotations

from ._errors import LockLostError


class Process:
    """Identifies a process. Unlike a process id, it cannot be reused by a descendant."""

    @property
    def is_parent(self) -> bool:
        """Whether the calling process was forked from this one."""
        return self is not _current

    def check(self, subject: str, advice: str) -> None:
        """Raises LockLostError in a forked child."""
        if self.is_parent:
            raise LockLostError(f"{subject} belongs to the parent process. {advice}", "NOT_HELD")


_current = Process()


def current_process() -> Process:
    return _current


def begin_child() -> None:
    """Call this first after a fork, in the child."""
    global _current
    _current = Process()
