"""Makes the client and the server agree on a session's requests and locks after a hello."""
from __future__ import annotations

from typing import Callable, List

from ._errors import Message
from ._held import HeldLocks, describe_loss
from ._requests import PendingRequests, Request
from ._wire import Wire

Put = Callable[[Request], None]


def reconcile(response: Message, requests: PendingRequests, locks: HeldLocks, wire: Wire, put: Put) -> None:
    """Resends pending requests, reports the locks that were lost, and frees those that were abandoned."""
    waiting = set(response.get("waiting", []))
    alive = {lock["lock"] for lock in response.get("locks", [])} | waiting
    requests.reject_superseded(waiting)
    requests.drop_unrepeatable(alive)
    # Resending with the same id is idempotent [P-25, P-30, P-42]. Skip requests that are still waiting: a
    # rejection may be in flight, and a resent convert would then start a second conversion.
    frames = [request.resend_frame() for request in requests.by_id.values() if request.id not in waiting]
    lost = {loss["lock"]: describe_loss(loss) for loss in response.get("lost", [])}
    # A cancel would overtake the requests that precede a pending release, such as the outcome of a job.
    releasing = {request.fields["lock"] for request in requests.with_op("release")}
    for lock_id in alive - (locks.by_id.keys() - lost.keys()) - requests.by_id.keys() - releasing:
        # Cancel what was abandoned while disconnected, and locks whose release a failover has forgotten [P-200].
        # Either would block a retry for the same name.
        put(Request("cancel", {"request": lock_id}))
    wire.output += b"".join(frames)
    for lock_id, known in locks.by_id.copy().items():
        if lock_id in lost or lock_id not in alive:
            known._lose(*lost.get(lock_id, ("it ended while the client was disconnected", True, None)))
        locks.schedule(lock_id)  # Renewals stop while the session is detached.
    _reconcile_modes(response.get("locks", []), requests, locks, put)


def _reconcile_modes(held_locks: List[Message], requests: PendingRequests, locks: HeldLocks, put: Put) -> None:
    """Makes the client and the server agree on each lock's mode and token after a resume."""
    converting = {one.fields["lock"] for one in requests.with_op("convert")}
    for held in held_locks:
        lock = locks.by_id.get(held["lock"])
        if lock is None:
            continue
        if held["lock"] in converting or lock.mode == held["mode"]:
            # A conversion may have succeeded without its response arriving, and the resend may be
            # rejected.
            lock.mode, lock.tokens[lock.name] = held["mode"], held["token"]
        else:
            # The daemon acknowledged a conversion that never reached its store, so repeat it.
            put(Request("convert", {"lock": held["lock"], "mode": lock.mode}))
