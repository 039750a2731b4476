"""Connection settings, and opening TCP and TLS connections."""
from __future__ import annotations

import contextlib
import os
import re
import socket
import ssl
import sys
import weakref
from typing import Any, Callable, Dict, Optional
from urllib.parse import SplitResult, urlsplit

from . import _clock as clock
from ._errors import LockError, invalid

PORT = 13123

connections: weakref.WeakSet[socket.socket] = weakref.WeakSet()  # includes sockets that are still connecting


def rereading(read: Callable[[str], Any], path: str) -> Callable[[], Any]:
    """
    Returns a function that rereads a file, to pick up rotated keys and certificates. It falls back to the
    last contents for a pipe, or for a file that is no longer readable.
    """
    path, last = os.path.abspath(path), None

    def again() -> Any:
        nonlocal last
        try:
            if last is None or os.path.isfile(path):
                last = read(path)
        except OSError:
            if last is None:
                raise
        return last

    # Read once now, so that concurrent connection attempts do not race on a pipe. They report any error.
    with contextlib.suppress(OSError, ValueError):
        again()
    return again


def tls_context(ca_file: str) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except (FileNotFoundError, PermissionError) as error:
        error.filename = ca_file
        raise
    # Python 3.13 requires extensions that a CA from a plain `openssl req -x509` lacks.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def dial(address: SplitResult, timeout: float, tls: Callable[[], ssl.SSLContext]) -> socket.socket:
    context = tls() if address.scheme == "distrilocks" else None
    addresses = socket.getaddrinfo(address.hostname, address.port or PORT, 0, socket.SOCK_STREAM)
    until = clock.now() + timeout
    for index, (family, kind, protocol, _, sockaddr) in enumerate(addresses):
        try:
            connection = socket.socket(family, kind, protocol)
            try:
                if context is not None:
                    connection = context.wrap_socket(connection, server_hostname=address.hostname)
                connections.add(connection)
                # Divide the remaining time between the IP addresses.
                connection.settimeout(max(until - clock.now(), 0.001) / (len(addresses) - index))
                connection.connect(sockaddr)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return connection
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            failure: Exception = error
            if getattr(error, "reason", None) in ("TLSV1_ALERT_PROTOCOL_VERSION", "WRONG_VERSION_NUMBER"):
                why = "TLS is disabled or incompatible on the server; use distrilock:// for plain TCP"
                failure = LockError(why, "UNSUPPORTED")
                failure.__cause__ = error
    raise failure


def parse_address(text: str) -> SplitResult:
    try:
        address = urlsplit(text.strip())
        is_valid = address.hostname and address.port != 0 and address.path in ("", "/")
    except ValueError:  # a malformed port or IPv6 address
        is_valid = False
    if not is_valid or address.scheme not in ("distrilock", "distrilocks"):
        raise invalid(f"Invalid server address {text!r}. Use distrilock://host:{PORT} or distrilocks://host.")
    return address


def read_settings(has_servers: bool) -> Dict[str, str]:
    """
    Reads the environment and the settings file. Ignores the file if the caller or the environment sets the
    server, so that the file's access key is never sent to a different server.
    """
    names = ("DISTRILOCK_SERVER", "DISTRILOCK_ACCESS_KEY_FILE", "DISTRILOCK_CA_FILE")
    found = {name: os.environ[name] for name in names if os.environ.get(name)}
    paths = (os.path.expanduser("~/.config/distrilock/client.env"), "/etc/distrilock/client.env")
    path = next(filter(os.path.exists, paths), None)
    if has_servers or "DISTRILOCK_SERVER" in found or path is None:
        return found
    written = {}
    for number, line in enumerate(read_text(path).split("\n"), 1):
        if re.match(r"\s*(?:#|$)", line):
            continue
        setting = re.fullmatch(r"(\w+)=([^\s\"']+)\s*", line)
        if setting is None or setting[1] not in names:
            # Do not quote the line, because it may contain a secret.
            expected = " or ".join(f"{name}=…" for name in names)
            raise invalid(f"Invalid setting in {path}, line {number}: expected {expected}, without quotes.")
        written[setting[1]] = setting[2]
    return {**written, **found}


def program_name() -> str:
    """Returns the file name of the script, or the package name after `python -m`."""
    folder, name = os.path.split(sys.argv[0] if sys.argv else "")
    if name == "__main__.py":
        name = os.path.basename(folder)
    return "python" if name[:1] in ("", "-") else name


def display_name(text: str) -> Optional[str]:
    """Returns a default program or host name, or None if the server would reject it."""
    return text if text.isprintable() and len(text) <= 64 else None


def read_text(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()
