# Generated from _async/cluster.py by scripts/generate_sync.py; do not edit.
"""Cluster administration: node status, membership, leadership and backups."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from statehouse._calls import cluster
from statehouse._session.drivers import BlockingSession
from statehouse.models.cluster import AddProgress, Leader, Member, NodeStatus, StateCopy


class Cluster:
    """Cluster administration, available as `Statehouse.cluster`."""

    def __init__(self, session: BlockingSession) -> None:
        self._session = session

    def status(self, address: str | None = None) -> NodeStatus:
        """The state of the node at this address, or of any node, and its view of the cluster."""
        return self._session.run(cluster.status, address)

    def add_member(self, peer_address: str) -> Iterator[AddProgress]:
        """Adds the node at this peer address; yields progress until it votes."""
        return self._session.iterate(cluster.add_member, peer_address)

    def remove_member(self, name: str) -> list[Member]:
        """Removes a member; returns those that remain."""
        return self._session.run(cluster.remove_member, name)

    def stream_backup(
        self, address: str, known: Collection[bytes] = ()
    ) -> Iterator[StateCopy | bytes]:
        """Copies the state of one node: yields what it copies, then the bytes of the files.

        known: fingerprints of tables to leave out. `statehousectl backup` makes a file of it.
        """
        return self._session.iterate(cluster.copy_state, address, known)

    def transfer_leadership(self, name: str | None = None) -> Leader:
        """Makes this member, or the most up-to-date one, the leader; returns the new leader."""
        return self._session.run(cluster.transfer_leadership, name)
