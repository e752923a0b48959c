"""Gives tests the fixture `statehouse`; pytest loads this module wherever Statehouse is installed.

It loads nothing else until a test asks for the fixture.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import uuid4

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse._sync.client import Statehouse
    from statehouse.testing.server import Server


@pytest.fixture(scope="session")
def statehouse_server() -> Iterator[Server]:
    """A node for all tests of this session; under pytest-xdist each worker has its own."""
    from statehouse.testing.server import Server

    with Server() as server:
        yield server


@pytest.fixture
def statehouse(statehouse_server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Statehouse]:
    """A client with an empty namespace for this test; `Statehouse()` finds the same meanwhile."""
    namespace = f"test-{uuid4().hex}"
    monkeypatch.setenv("STATEHOUSE_URL", statehouse_server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)
    # They are for a real cluster; this node knows no certificates.
    monkeypatch.delenv("STATEHOUSE_CREDENTIALS", raising=False)
    with statehouse_server.client(namespace=namespace) as client:
        yield client
