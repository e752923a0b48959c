"""The pytest plugin that provides the `statehouse` and `statehouse_server` fixtures.

pytest loads it wherever Statehouse is installed, so imports are deferred until a fixture is used.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any
from uuid import uuid4

import pytest

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse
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


@pytest.fixture(scope="session")
def _statehouse_first_endpoints() -> set[str]:
    """The real database, before a test's own fixtures change the environment or the directory."""
    return _endpoints_in_environment()


@pytest.fixture
def _statehouse_guard(
    _statehouse_first_endpoints: set[str],
    statehouse_server: Server,
    request: pytest.FixtureRequest,
) -> Iterator[None]:
    """Fail the test at a call to the database that `Statehouse()` has meant so far."""
    from statehouse._client.session.session import Session

    real = (_statehouse_first_endpoints | _endpoints_in_environment()) - {statehouse_server.url}
    refusals = []

    def guarded(method: Callable[..., Any]) -> Callable[..., Any]:
        def check_and_call(session: Session, *arguments: Any, **options: Any) -> Any:
            if endpoints := real.intersection(session.config.endpoints):
                refusals.append(
                    f"this test has the `statehouse` fixture, but a client called the real database"
                    f" {min(endpoints)}; nothing was sent. Create that client during the test, or"
                    " replace it: monkeypatch.setattr(module, 'client', statehouse)"
                )
                pytest.fail(refusals[-1])
            return method(session, *arguments, **options)

        return check_and_call

    failed_before = request.session.testsfailed
    with pytest.MonkeyPatch.context() as patch:
        for name in ("retry_state", "call_node"):  # Every call begins with one of these.
            patch.setattr(Session, name, guarded(getattr(Session, name)))
        yield
    # The failure may have ended only a thread or a task, or the code under test has caught it.
    if refusals and request.session.testsfailed == failed_before:
        pytest.fail(refusals[0])


def _endpoints_in_environment() -> set[str]:
    from statehouse import InvalidRequestError, config

    # A credentials file supplies the URL only if that is not set.
    environment = os.environ  # noqa: TID251  # a plugin is an entry point
    has_url = bool(environment.get("STATEHOUSE_URL", "").strip())
    name = "STATEHOUSE_URL" if has_url else "STATEHOUSE_CREDENTIALS"
    try:
        return set(config.resolve(None, None, None, {name: environment.get(name, "")}).endpoints)
    except InvalidRequestError:
        return set()  # No client can have been created from it.


@pytest.fixture
def statehouse(
    statehouse_server: Server, monkeypatch: pytest.MonkeyPatch, _statehouse_guard: None
) -> Iterator[Statehouse]:
    """Provide a client with a new, empty namespace for one test.

    The environment variables are set too, so that `Statehouse()` in the code under test connects to
    the same node and namespace. A call to the database that they named before, as by a client that
    a module has created at its import, fails the test.

    Args:
        statehouse_server: The shared node.
        monkeypatch: Restores the environment after the test.
        _statehouse_guard: Keeps the test away from the real database.

    Yields:
        The client, which is closed after the test.
    """
    namespace = f"test-{uuid4().hex}"
    monkeypatch.setenv("STATEHOUSE_URL", statehouse_server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", namespace)
    # Credentials are meant for a real cluster; this node does not use TLS.
    for name in ("STATEHOUSE_CREDENTIALS", "STATEHOUSE_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    with statehouse_server.client(namespace=namespace) as client:
        yield client
