"""Finds a client's servers and credentials in its arguments, the environment and the client config."""
from __future__ import annotations

import os
import ssl
from typing import Any, Callable, Dict, Iterable, List, Optional, Union
from urllib.parse import SplitResult

from ._connection import (
    PORT, load_client_config, parse_access_key, parse_address, pasted_tls_context, read_access_key, read_tls_context,
    rereading, tls_context,
)
from ._errors import AccessDeniedError, invalid
from ._stores import KnownStores

AccessKey = Union[str, Callable[[], Optional[str]], None]
Config = Callable[[], Dict[str, Any]]


class Route:
    """The servers of a client, and how to connect to them. A session keeps the route that it was opened with."""

    def __init__(
        self, servers: List[SplitResult], access_key: AccessKey = None,
        tls: Callable[[], ssl.SSLContext] = ssl.create_default_context,
    ) -> None:
        self.urls = tuple(server.geturl() for server in servers)  # in the configured order
        self.servers = servers  # in the order in which a new session tries them
        self.access_key = access_key
        self.tls = tls
        self.stores = KnownStores()


def parse_servers(servers: Union[str, Iterable[str]]) -> List[SplitResult]:
    addresses = [parse_address(server) for server in (servers.split(",") if isinstance(servers, str) else servers)]
    if not addresses:
        raise invalid("Invalid servers=[]: expected at least one address.")
    return addresses


def find_route(servers: Optional[List[SplitResult]], access_key: AccessKey, ca_file: Optional[str]) -> Route:
    """Completes the arguments of a client."""
    if servers is None and (variable := os.environ.get("DISTRILOCK_SERVER")):
        servers = parse_servers(variable)
    config = load_client_config(has_servers=servers is not None)
    servers = servers or parse_servers(config().get("servers", f"distrilock://127.0.0.1:{PORT}"))
    return Route(servers, _find_access_key(config) if access_key is None else access_key, _find_tls(config, ca_file))


def find_received_route(servers: List[SplitResult], needs_key: bool, ca_file: Optional[str]) -> Route:
    """Finds this process's own credentials for the servers of an unpickled client."""
    config = load_client_config(has_servers=False)
    # The key in a config at a default path is only for the servers that the same file lists.
    if not config() or not set(servers) <= set(parse_servers(config()["servers"])):
        config = load_client_config(has_servers=True)
    route = Route(servers, _find_access_key(config), _find_tls(config, ca_file))
    if needs_key and route.access_key is None:
        raise AccessDeniedError(
            f"Cannot connect to {', '.join(route.urls)}: this client was pickled, which leaves out its access_key. "
            "Set DISTRILOCK_ACCESS_KEY_FILE or DISTRILOCK_ACCESS_KEY in the process that receives the client.",
            "UNAUTHENTICATED",
        )
    return route


def _find_access_key(config: Config) -> AccessKey:
    if key_file := os.environ.get("DISTRILOCK_ACCESS_KEY_FILE"):
        return rereading(read_access_key, key_file, "DISTRILOCK_ACCESS_KEY_FILE")
    if key := os.environ.get("DISTRILOCK_ACCESS_KEY"):
        return parse_access_key(key, "DISTRILOCK_ACCESS_KEY")
    return (lambda: config().get("accessKey")) if "accessKey" in config() else None


def _find_tls(config: Config, ca_file: Optional[str]) -> Callable[[], ssl.SSLContext]:
    if ca_file := ca_file or os.environ.get("DISTRILOCK_CA_FILE"):
        return rereading(read_tls_context, ca_file, "the CA file")
    if pem := os.environ.get("DISTRILOCK_CA"):
        context = pasted_tls_context(pem)
        return lambda: context
    if "ca" in config():
        first_ca: str = config()["ca"]
        return lambda: tls_context(config().get("ca", first_ca))
    return ssl.create_default_context
