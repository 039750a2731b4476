"""
Records whether a unique task is pending, which means queued or running.

A pending task holds its name in shared mode. While it is queued, that is a lease, because no process is responsible
for it. While it runs, that is a lock of its worker, which lasts as long as the task does and ends if the worker dies.
Each is acquired before the other is released, so one look at the name's holders never misses the task.
"""
from __future__ import annotations

import contextlib
import hashlib
from typing import Iterator, List

from .._errors import LockError, LockLostError, ignoring
from .._sync import Client
from ._app import logger, reason_for

_ENQUEUE_TTL_SECONDS = 5  # how long a caller that dies while it enqueues blocks the others
_ENQUEUE_WAIT_SECONDS = 30


class UniqueName:
    def __init__(self, client: Client, name: str) -> None:
        self.name = name
        self._client = client

    @contextlib.contextmanager
    def pending_tasks(self) -> Iterator[List[str]]:
        """
        Yields the ids of the pending tasks. Other callers wait until the block has ended, so they never receive the
        id of a task that the broker then refuses.
        """
        mutex = self._client.acquire(f"{self.name}/enqueue", ttl=_ENQUEUE_TTL_SECONDS, wait=_ENQUEUE_WAIT_SECONDS)
        try:
            holders = self._client.who(self.name)["held"]
            yield [holder["reason"].removeprefix(reason_for("")) for holder in holders]
        finally:
            with ignoring(LockError):  # The task may be in the queue, so the call must not fail now.
                mutex.release()

    @contextlib.contextmanager
    def queueing(self, task_id: str, ttl: float, *, is_required: bool) -> Iterator[None]:
        """Marks a task as queued, unless the block fails to send it. If not `is_required`, the mark may be missing."""
        lease = None
        with ignoring(*[] if is_required else [LockError]):
            key, reason = _key_of(task_id), reason_for(task_id)
            lease = self._client.lease(self.name, key=key, ttl=ttl, mode="shared", wait=0, reason=reason)
        try:
            yield
        except BaseException:
            if lease is not None and lease.is_new:
                with ignoring(LockError):
                    lease.release()
            raise

    @contextlib.contextmanager
    def running(self, task_id: str) -> Iterator[None]:
        """Marks a task as running instead of queued."""
        mark = self._client.acquire(self.name, mode="shared", wait=0, reason=reason_for(task_id))
        try:
            if not self.dequeue(task_id):
                self._warn_of_foreign_lease(task_id)
            yield
        finally:
            with ignoring(LockError):  # The task's own lock excludes the others, so losing the mark is no failure.
                mark.release()

    def dequeue(self, task_id: str) -> bool:
        """Returns False if the task was not marked as queued, as with a redelivery or after `unique_for`."""
        with ignoring(LockLostError):
            return self._client.restore_lease(self.name, _key_of(task_id)).release()
        return False

    def _warn_of_foreign_lease(self, task_id: str) -> None:
        holders = self._client.who(self.name)["held"]
        if any(holder.get("reason") == reason_for(task_id) and "expires" in holder for holder in holders):
            logger.warning(
                'Task %s still counts as queued, because another subject holds "%s". Give the callers and the '
                "workers access keys with the same subject.", task_id, self.name,
            )


def _key_of(task_id: str) -> str:
    return hashlib.sha256(task_id.encode()).hexdigest()  # A task id can have characters that a key cannot.
