"""The pytest plugin. Every run of pytest loads this module, so it imports the rest only when a test needs it."""
from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from ._process import ServerProcess
    from .testing import LockServer


@pytest.fixture
def distrilock_server(_distrilock_process: ServerProcess) -> Iterator[LockServer]:
    """
    Points every distrilock client at an empty server for this test. Has `url`, `lose_lock(name)`, `start_outage()`,
    `end_outage()` and `advance(duration)`.
    """
    from .testing import _serve_test

    with _serve_test(_distrilock_process) as server:
        yield server


@pytest.fixture(autouse=True)
def _distrilock_server_first(request: pytest.FixtureRequest) -> None:
    """Without this, a fixture that a test lists before `distrilock_server` would use the real servers."""
    if "distrilock_server" in request.fixturenames:
        request.getfixturevalue("distrilock_server")


@pytest.fixture(scope="session")
def _distrilock_process() -> Iterator[ServerProcess]:
    if importlib.util.find_spec("distrilock") is None:
        pytest.fail("The distrilock_server fixture needs the Python client. Install distrilock.", pytrace=False)
    from ._process import ServerProcess

    with contextlib.closing(ServerProcess()) as process:
        yield process
