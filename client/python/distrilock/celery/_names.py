"""Builds names from a task's arguments."""
# Celery has no type annotations.
# mypy: disable-error-code="import-untyped,import-not-found"
from __future__ import annotations

import hashlib
import inspect
import re
import string
from typing import Any, Callable, Mapping, Sequence, Union

from kombu.utils import json

from .._errors import invalid

# A format string whose fields are the task's parameters, or a function that takes the task's arguments.
Template = Union[str, Callable[..., str]]


def check_template(template: Template, task_name: str, signature: inspect.Signature) -> None:
    """Raises InvalidRequestError for a field that is not a parameter of the task."""
    if callable(template):
        return
    try:
        fields = [field for _, field, _, _ in string.Formatter().parse(template)]
    except ValueError as error:
        raise invalid(f'Invalid name "{template}": {error}.') from error
    for field in fields:
        if field is not None and re.split(r"[.\[]", field)[0] not in signature.parameters:
            expected = ", ".join(signature.parameters) or "none"
            raise invalid(f'Invalid name "{template}": {task_name} has no parameter {{{field}}}. It has {expected}.')


def bind_arguments(
    signature: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> inspect.BoundArguments:
    """Makes calls equal that differ only in how they pass an argument, or in whether they spell out a default."""
    arguments = signature.bind(*args, **kwargs)
    arguments.apply_defaults()
    return arguments


def render(template: Template, arguments: inspect.BoundArguments) -> str:
    if callable(template):
        return template(*arguments.args, **arguments.kwargs)
    try:
        return template.format_map(arguments.arguments)
    except (AttributeError, LookupError, TypeError) as error:
        advice = "A worker sees the arguments as they were serialized, so a model is a dict there."
        raise invalid(f'Cannot build the name "{template}": {error!r}. {advice}') from error


def digest(arguments: inspect.BoundArguments) -> str:
    """Identifies the arguments without revealing them to those who can list locks."""
    try:
        text = json.dumps(arguments.arguments, sort_keys=True)
    except TypeError as error:
        advice = 'Name the arguments that matter, as in unique="{order_id}".'
        raise invalid(f"Cannot compare the arguments of a unique task: {error}. {advice}") from error
    return hashlib.sha256(text.encode()).hexdigest()[:32]
