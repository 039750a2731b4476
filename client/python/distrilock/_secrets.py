"""
Keeps secrets out of errors. Users put a key where its file's path belongs, or a password into an address.
client/protocol/secrets.ts explains the rules.
"""
from __future__ import annotations

import re

NOT_SHOWN = "(not shown, because it may be a secret)"

_PATH_CHARACTERS = re.compile(r"(?:[A-Za-z]:[\\/])?[\w .\\/~@-]{1,1024}")
_PATH_SHAPE = re.compile(r"^(?:[A-Za-z]:|~|\.\.?)?[\\/]|\.(?:pem|crt|cer|key|keys|json|txt|conf)$")
_RANDOM_PART = re.compile(r"dlk_|[A-Za-z0-9]{24}")
_BASE64 = re.compile(r"(?=.*[^/][A-Z])[A-Za-z0-9/]+")
_PLAIN_ADDRESS = re.compile(r"(?:[a-z]+://)?[\w.\[-]*(?::[\d\]]{0,6})*/?", re.ASCII | re.IGNORECASE)


def shown_path(value: str) -> str:
    """Returns the value of a setting that should be a path, as a message may show it."""
    is_path = _PATH_CHARACTERS.fullmatch(value) and _PATH_SHAPE.search(value)
    return value if is_path and not _RANDOM_PART.search(value) and not _BASE64.fullmatch(value) else NOT_SHOWN


def shown_address(value: str) -> str:
    """Returns an invalid server address, as a message may show it."""
    return repr(value) if _PLAIN_ADDRESS.fullmatch(value) and not _RANDOM_PART.search(value) else NOT_SHOWN
