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
_URLS = re.compile(r'://[^\s"<>`]*')
_AUTHORITY_END = re.compile(r"[/?#]")
_HOST_AND_PORT = re.compile(r"\[|[^:]*:\d+(?:,|$)")
_PARAMETER = re.compile(r"([?&;#][\w.-]+=)([^?&;#]*)", re.ASCII)
_SECRET_NAME = re.compile(
    r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|auth|sig(?:nature)?|credentials?)=$", re.IGNORECASE
)
_MYSQL_PASSWORD = re.compile(r':(?:[^\s"]*(@(?:tcp[46]?|unix)\()|[^\s"]*)')
_PREFIXED_SECRET = re.compile(r"(\bbearer +|dlk_)[\w.~+/=-]*[\w~+/=-]", re.ASCII | re.IGNORECASE)
_ASSIGNED_NAME = r"(?:password|passwd|pwd|secret|token|api[_-]?key)="
_QUOTED = r""""(?:[^"\\\n]|\\.)*"?|'(?:[^'\\\n]|\\.)*'?|\\"[^"\n]*"?|\{[^}\n]*\}?"""
_ASSIGNMENT = re.compile(
    rf"""[?&#][\w.-]*{_ASSIGNED_NAME}(?:{_QUOTED}|[^\s;"'&#]+)|{_ASSIGNED_NAME}(?:{_QUOTED}|[^\s;"']+)""",
    re.ASCII | re.IGNORECASE,
)
_FENCING_TOKEN = re.compile(r"[?&#]?[\w.-]*token=\d+[.,:)\]}]*", re.ASCII | re.IGNORECASE)
_MASK = "***"


def shown_path(value: str) -> str:
    """Returns the value of a setting that should be a path, as a message may show it."""
    is_path = _PATH_CHARACTERS.fullmatch(value) and _PATH_SHAPE.search(value)
    return value if is_path and not _RANDOM_PART.search(value) and not _BASE64.fullmatch(value) else NOT_SHOWN


def shown_address(value: str) -> str:
    """Returns an invalid server address, as a message may show it."""
    return repr(value) if _PLAIN_ADDRESS.fullmatch(value) and not _RANDOM_PART.search(value) else NOT_SHOWN


def mask_credentials(text: str) -> str:
    """Masks the credentials in URLs, connection strings and assignments, bearer tokens and access keys."""
    text = _URLS.sub(lambda urls: _mask_parameters("://".join(map(_mask_user_info, urls[0].split("://")))), text)
    text = _MYSQL_PASSWORD.sub(lambda word: f":{_MASK}{word[1]}" if word[1] else word[0], text)
    text = _PREFIXED_SECRET.sub(lambda secret: secret[1] + _MASK, text)
    return _ASSIGNMENT.sub(lambda assignment: _mask_assignment(assignment[0]), text)


def _mask_assignment(assignment: str) -> str:
    if _FENCING_TOKEN.fullmatch(assignment):
        return assignment
    return assignment[: assignment.index("=") + 1] + _MASK


def _mask_user_info(url: str) -> str:
    authority = _AUTHORITY_END.split(url, maxsplit=1)[0]
    at, colon = authority.rfind("@"), authority.find(":")
    if at >= 0 and (colon < 0 or colon > at):
        return _MASK + url[at:]
    password_end = url.rfind("@")
    if colon < 0 or password_end < 0 or (at < 0 and _HOST_AND_PORT.match(authority)):
        return url
    return url[: colon + 1] + _MASK + url[password_end:]


def _mask_parameters(urls: str) -> str:
    return _PARAMETER.sub(lambda pair: pair[1] + _MASK if _SECRET_NAME.search(pair[1]) else pair[0], urls)
