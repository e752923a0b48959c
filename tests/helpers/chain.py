"""Verifies the hash chain of a stopped node: every event and every value."""

from collections.abc import Generator
from pathlib import Path
from typing import TypeVar
from unittest.mock import patch

from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Record
from statehouse_server.storage.integrity import large_agents
from statehouse_server.storage.integrity.verified_agents import VerifiedAgents
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreFailedError
from statehouse_server.storage.views import StateView

Result = TypeVar("Result")


def check_chain(view: StateView) -> None:
    """Raise an error for the first hash mismatch."""
    last = [row for row in view.verify() if row is not None][-1]
    assert last.finished
    if last.fault:
        raise StoreFailedError(f"commit_ts {last.bad_commit_ts}: {last.fault}")
    assert last.through == view.commit_ts
    for namespace in view.namespaces():
        for agent in view.agents(namespace):
            _check_verified_reads(view, namespace, agent.agent_id)


def _check_verified_reads(view: StateView, namespace: str, agent_id: str) -> None:
    """Check that verifying an agent changes neither its current nor its historical reads."""

    def read(view: StateView) -> list[Reason | list[Record]]:
        results: list[Reason | list[Record]] = []
        for at in (view.commit_ts // 3, 2 * view.commit_ts // 3, view.commit_ts):
            try:
                results.append(
                    [record for record in view.scan(namespace, agent_id, at=at) if record]
                )
            except RequestError as failure:
                results.append(failure.reason)
        return results

    before = read(view)
    assert not any(view.verify_agent(namespace, agent_id))
    assert read(view) == before

    # The same holds for a large agent, before and after its check in the background.
    verified = VerifiedAgents()
    other_view = StateView(view._rows, view._head, lambda: None, verified=verified)
    with patch.object(large_agents, "SMALL_AGENT_WRITES_MAX", 0):
        assert not any(other_view.verify_agent(namespace, agent_id))
    assert read(other_view) == before
    if agent := verified.next_unchecked():
        assert result_of(other_view.large_agents.check(agent)) is None


def result_of(steps: Generator[None, None, Result]) -> Result:
    """Run a generator to its end, and return what it returns."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: Result = end.value
            return result


def verify_chain(data: Path) -> int:
    """Verify a stopped node's hash chain and return its last commit_ts."""
    store = StateStore(data / "state", now_us=lambda: 0)
    try:
        with store.view() as view:
            check_chain(view)
            return view.commit_ts
    finally:
        store.close()
