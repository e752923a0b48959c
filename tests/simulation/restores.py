"""Checks point-in-time recovery: restores the leader's state to an earlier commit and compares."""

import tempfile
from pathlib import Path
from random import Random

from statehouse_server.storage.files.point_in_time import rewind
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Violation
from tests.simulation.node import SimulatedNode
from tests.simulation.stores import RocksStore
from tests.simulation.world import World


def check(world: World, leader: SimulatedNode) -> None:
    """Raise Violation if a restored state differs from history. Applies to RocksDB only."""
    store = leader.machine.store
    if not isinstance(store, RocksStore) or not store.head.commit_ts:
        return
    head = store.head
    # Erased data cannot be restored.
    commit_ts = Random(f"restore {world.options.seed}").randint(
        max(1, head.erased[0]), head.commit_ts
    )
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, "copy")
        StateStore.copy(store, copy)
        try:
            rewind(copy, commit_ts)
        except StoreOpenError:
            world.count("restore: rejected, values were removed")
            return
        restored = StateStore(Path(directory, "state"), now_us=lambda: 0)
        try:
            restored.install(copy)
            with restored.view() as restored_view, store.view() as view:
                _compare(restored_view, view, commit_ts)
        finally:
            restored.close()
    world.count("restore: done")


def _compare(restored: StateView, view: StateView, commit_ts: int) -> None:
    if restored.chain_hash_at(commit_ts) != view.chain_hash_at(commit_ts):
        raise Violation(f"restored to commit {commit_ts}, the chain hash differs")
    for namespace in restored.namespaces():
        for agent in restored.agents(namespace):
            names = namespace, agent.agent_id
            actual, expected = (
                [record for record in records if record is not None]
                for records in (restored.scan(*names), view.scan(*names, "", commit_ts))
            )
            if actual != expected:
                raise Violation(
                    f"restored to commit {commit_ts}, {names} has {actual} instead of {expected}"
                )
