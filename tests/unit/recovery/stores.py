"""Builds a store with some history."""

from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.storage.state_store import StateStore

from tests.oracle.writing import START_US, Writer


def make_store(node_dir, *commits):
    """A store in which these operations were committed, one commit each."""
    store, writer = StateStore(node_dir / "state", now_us=lambda: START_US), Writer()
    for index, operation in enumerate(commits, 1):
        command = store.build_payload([writer.submit(operation)], FEATURE_LEVEL)
        store.apply([Entry(index, 3, command)], Position(index, 3), None)
    return store
