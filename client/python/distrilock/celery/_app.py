"""What the tasks and the scheduler of a Celery application share."""
# Celery has no type annotations.
# mypy: disable-error-code="import-untyped,import-not-found"
from __future__ import annotations

import functools
import logging

from celery import Celery

from .._errors import invalid
from .._sync import Client

logger = logging.getLogger("distrilock")
_default_client = functools.lru_cache(maxsize=None)(Client)


def client_of(app: Celery) -> Client:
    client = app.conf.get("distrilock_client") or _default_client()
    if not isinstance(client, Client):
        raise invalid("Invalid setting distrilock_client: expected the result of distrilock.create_client().")
    return client


def reason_for(task_id: str) -> str:
    """Returns the `reason` of a task's locks, by which operators and other callers identify the task."""
    return f"Celery task {task_id}"
