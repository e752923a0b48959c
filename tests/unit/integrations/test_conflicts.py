"""An operation with its own transactions is repeated after a conflict, but not forever."""

from contextlib import closing

import pytest
from statehouse.integrations._base.clients import Clients
from statehouse.integrations._base.conflicts import retry_conflicts

from statehouse import ConflictError


def run(client, conflict_count):
    """Run an operation whose first attempts conflict, and return the number of attempts."""
    attempts = []
    with closing(Clients(client)) as clients:

        async def attempt():
            attempts.append(tx := client.begin_transaction())
            tx.put("a", "k", tx.get("a", "k", default=0) + 1)
            if len(attempts) <= conflict_count:
                client.put("a", "k", 0)
            tx.commit()
            return len(attempts)

        return clients.run(retry_conflicts, attempt)


def test_only_the_attempt_that_succeeds_commits(statehouse):
    assert run(statehouse, 3) == 4
    assert [version.value for version in statehouse.history("a", "k")] == [0, 0, 0, 1]


def test_endless_conflicts_raise(statehouse, monkeypatch):
    monkeypatch.setattr("statehouse._client.session.retry.CONFLICT_PAUSE_MAX_S", 0.001)
    with pytest.raises(ConflictError):
        run(statehouse, 1000)
