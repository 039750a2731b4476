"""Makes the habits from other lock libraries fail loudly on the result of `lock()`."""
from __future__ import annotations

import sys
import warnings
import weakref
from typing import TYPE_CHECKING, Any, NoReturn

# The methods of redis-py's and threading's locks, and the attributes of a granted lock.
_LOCK_ATTRIBUTES = {
    "acquire", "release", "locked", "owned", "extend", "reacquire", "token", "held", "lost", "check", "renew",
}


class BaseBlock:
    """What `lock()` returns. It locks nothing until it is entered or decorates a function."""

    _statement = "with"
    _warning: Any = None

    def _expect_use(self) -> None:
        """Warns the caller of `lock()`, which must be the caller's caller, if this block is discarded unused."""
        caller = sys._getframe(2)
        text = f"lock() was never used in `{self._statement}`, so nothing was locked. See also acquire()."
        filename, line = caller.f_code.co_filename, caller.f_lineno
        # A `__del__` would run after every block, and swallow a KeyboardInterrupt that arrives meanwhile.
        self._warning = weakref.finalize(self, lambda: warnings.warn_explicit(text, RuntimeWarning, filename, line))

    def _mark_used(self) -> None:
        if self._warning is not None:
            self._warning.detach()

    def _refuse(self, error: type[Exception], mistake: str) -> NoReturn:
        self._mark_used()  # The error says more than the warning would.
        raise error(
            f"{mistake} Write `{self._statement} client.lock(name) as lock:`, or call client.acquire(name), which "
            "returns the lock."
        )

    if not TYPE_CHECKING:  # Type checkers should still reject these.

        def __getattr__(self, name):
            if name in _LOCK_ATTRIBUTES:
                self._refuse(AttributeError, f"The result of lock() is not a lock, and has no {name}.")
            raise AttributeError(f"The result of lock() has no attribute {name!r}.")

        def __await__(self):
            self._refuse(TypeError, "The result of lock() cannot be awaited.")
