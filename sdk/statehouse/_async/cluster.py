"""Cluster administration: node status, membership, leadership and backups."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection

from statehouse._calls import cluster
from statehouse._session.drivers import AwaitingSession
from statehouse.models.cluster import AddProgress, Leader, Member, NodeStatus, StateCopy


class AsyncCluster:
    """Cluster administration, available as `AsyncStatehouse.cluster`."""

    def __init__(self, session: AwaitingSession) -> None:
        self._session = session

    async def status(self, address: str | None = None) -> NodeStatus:
        """The state of the node at this address, or of any node, and its view of the cluster."""
        return await self._session.run(cluster.status, address)

    def add_member(self, peer_address: str) -> AsyncIterator[AddProgress]:
        """Adds the node at this peer address; yields progress until it votes."""
        return self._session.iterate(cluster.add_member, peer_address)

    async def remove_member(self, name: str) -> list[Member]:
        """Removes a member; returns those that remain."""
        return await self._session.run(cluster.remove_member, name)

    def stream_backup(
        self, address: str, known: Collection[bytes] = ()
    ) -> AsyncIterator[StateCopy | bytes]:
        """Copies the state of one node: yields what it copies, then the bytes of the files.

        known: fingerprints of tables to leave out. `statehousectl backup` makes a file of it.
        """
        return self._session.iterate(cluster.copy_state, address, known)

    async def transfer_leadership(self, name: str | None = None) -> Leader:
        """Makes this member, or the most up-to-date one, the leader; returns the new leader."""
        return await self._session.run(cluster.transfer_leadership, name)
