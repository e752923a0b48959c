"""Checks, on the disk of a node that does not run, every event and value against its hash."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core.errors import Failure
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreFailed

if TYPE_CHECKING:
    from pathlib import Path

    from statehouse_server.core.errors import Reason
    from statehouse_server.core.model import Record
    from statehouse_server.storage.views import StateView


def check_chain(view: StateView) -> None:
    """Raises StoreFailed with the first thing that does not agree."""
    last = [row for row in view.verify() if row is not None][-1]
    assert last.finished
    if last.fault:
        raise StoreFailed(f"commit_ts {last.bad_commit_ts}: {last.fault}")
    assert last.through == view.commit_ts
    for namespace in view.namespaces():
        for agent in view.agents(namespace):
            _check_proven(view, namespace, agent.agent_id)


def _check_proven(view: StateView, namespace: str, agent_id: str) -> None:
    """An agent that is proven reads as before, now and in the past."""

    def read() -> list[Reason | list[Record]]:
        found: list[Reason | list[Record]] = []
        for at in (view.commit_ts // 3, 2 * view.commit_ts // 3, view.commit_ts):
            try:
                found.append([one for one in view.scan(namespace, agent_id, at=at) if one])
            except Failure as failure:
                found.append(failure.reason)
        return found

    before = read()
    assert not any(view.prove(namespace, agent_id))
    assert read() == before


def verify_chain(data: Path) -> int:
    """The commit_ts up to which the chain of a stopped node holds; StoreFailed where it breaks."""
    store = StateStore(data / "state", now_us=lambda: 0)
    try:
        with store.view() as view:
            check_chain(view)
            return view.commit_ts
    finally:
        store.close()
