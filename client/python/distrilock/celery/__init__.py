"""
Locks, limits and uniqueness for Celery's tasks, and a scheduler for running beat on several hosts.

    @shared_task(base=locked("customer/{customer_id}"), bind=True)
    def rebill(self, customer_id):
        write_invoice(customer_id, self.token)

They use the client in the Celery setting `distrilock_client`, or else the settings of `distrilock.create_client()`.
"""
from ._beat import Scheduler, SchedulerMixin
from ._task import LockedTask, locked

__all__ = ["LockedTask", "Scheduler", "SchedulerMixin", "locked"]
