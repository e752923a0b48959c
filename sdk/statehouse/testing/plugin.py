"""The pytest plugin that provides the `statehouse` and `statehouse_server` fixtures.

pytest loads it wherever Statehouse is installed, so imports are deferred until a fixture is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest

if TYPE_CHECKING:
    from statehouse._sync.client import Statehouse
    from statehouse.testing.server import Server


@pytest.fixture(scope="session")
def statehouse_server() -> Iterator[Server]:
    """Run one node for the whole session, or one per worker under pytest-xdist.

    Yields:
        The running node.
    """
    from statehouse.testing.server import Server

    with Server() as server:
        yield server


@pytest.fixture
def statehouse(statehouse_server: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Statehouse]:
    """Provide a client with a new, empty namespace for one test.

    The environment variables are set too, so that `Statehouse()` in the code under test connects to
    the same node and namespace.

    Args:
        statehouse_server: The shared node.
        monkeypatch: Restores the environment after the test.

    Yields:
        The client, which is closed after the test.
    """
    namespace = f"test-{uuid4().hex}"
    monkeypatch.setenv("STATEHOUSE_URL", statehouse_server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)
    # Credentials are meant for a real cluster; this node does not use TLS.
    monkeypatch.delenv("STATEHOUSE_CREDENTIALS", raising=False)
    with statehouse_server.client(namespace=namespace) as client:
        yield client
