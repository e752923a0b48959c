# Generated from aio/cluster.py by scripts/tools/generate_sync.py; do not edit.
"""Cluster administration: node status, membership, leadership and backups."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from statehouse_proto.v2 import cluster_pb2

from statehouse._client.blocking.group import Group
from statehouse._client.calls import cluster, reads
from statehouse._client.wire import requests
from statehouse._shared.backup.erasure_export import ErasureExport
from statehouse.models.cluster import AddProgress, ClientLoad, Leader, Member, NodeStatus, StateCopy


class Cluster(Group):
    """Cluster administration, available as `Statehouse.cluster`.

    Example:
        ```python
        status = client.cluster.status()
        assert status.leader_name in [member.name for member in status.members]
        ```
    """

    def status(self, address: str | None = None) -> NodeStatus:
        """Return one node's status and its view of the cluster. Needs no quorum.

        Args:
            address: The client `host:port` of the node. Defaults to any node.

        Returns:
            The status, which may be out of date on a partitioned node.

        Raises:
            UnavailableError: The node did not respond.
        """
        return self._session.run(cluster.status, address)

    def load(self, address: str) -> list[ClientLoad]:
        """Return the rates of the calls that one node receives from each client. Needs no quorum.

        A call that a peer has forwarded counts at that peer, so the members' rates can be added.

        Args:
            address: The client `host:port` of the node.

        Returns:
            The clients that have called it recently, in no particular order.

        Raises:
            UnavailableError: The node did not respond.
            PermissionDeniedError: The caller lacks the `admin` permission.
        """
        return self._session.run(cluster.load, address)

    def initialize(self) -> None:
        """Form a new cluster from nodes with empty disks, and wait until it has a leader.

        Call this once, after starting all the nodes in `peers`. A single node does not need it.

        Raises:
            MembershipError: The node already belongs to a cluster, or waits to be added to one.
            UnavailableError: Not all nodes responded within the client's timeout, or the call was
                interrupted. It is safe to repeat.
            PermissionDeniedError: The nodes use TLS, and the caller is not the user `admin`.
        """
        self._scope.check_unfenced()
        self._session.run(cluster.initialize)

    def add_member(self, peer_address: str) -> Iterator[AddProgress]:
        """Add a node to the cluster. It catches up as a learner, and then becomes a voter.

        Args:
            peer_address: The peer `host:port` of a node that is waiting to join. If it is still
                starting, or DNS is out of date, the leader waits for up to two minutes. It gives up
                after 15 s on an IP address at which nothing listens.

        Yields:
            Progress reports, until the node is a voter.

        Raises:
            MembershipError: The change was rejected.
            UnavailableError: There is no leader, or the call was interrupted. The addition may
                still be in progress; check `status`.
            PermissionDeniedError: The caller lacks the `operate` permission.
            MixedClustersError: The addresses belong to two clusters. Nothing was changed.
        """
        self._scope.check_unfenced()
        return self._session.iterate(cluster.add_member, peer_address)

    def update_member(self, peer_address: str) -> Member:
        """Record the new peer and client addresses of a member that has moved.

        Start the member at its new address first. The leader asks it what it advertises.

        Args:
            peer_address: The `host:port` at which other nodes now reach it.

        Returns:
            The member with its new addresses.

        Raises:
            MembershipError: No member responds there, or it still runs at its old address.
            UnavailableError: The cluster did not respond within the client's timeout.
            PermissionDeniedError: The caller lacks the `operate` permission.
            MixedClustersError: The addresses belong to two clusters. Nothing was changed.
        """
        self._scope.check_unfenced()
        return self._session.run(cluster.update_member, peer_address)

    def commit_no_op(self) -> int:
        """Commit an empty log entry, which changes no data but makes every member use its disk.

        Returns:
            The entry's log index. A member has stored it once its `applied_index` reaches that.

        Raises:
            UnavailableError: No quorum stored it within the client's timeout.
            PermissionDeniedError: The caller lacks the `operate` permission.
            MixedClustersError: The addresses belong to two clusters. Nothing was changed.
        """
        self._scope.check_unfenced()
        return self._session.run(cluster.commit_no_op)

    def remove_member(self, name: str) -> list[Member]:
        """Remove a member from the cluster.

        Args:
            name: The name of the member.

        Returns:
            The remaining members.

        Raises:
            MembershipError: The change was rejected.
            UnavailableError: The call did not finish. The member may have been removed; check
                `status`.
            PermissionDeniedError: The caller lacks the `operate` permission.
            MixedClustersError: The addresses belong to two clusters. Nothing was changed.
        """
        self._scope.check_unfenced()
        return self._session.run(cluster.remove_member, name)

    def stream_backup(
        self, address: str, known: Collection[bytes] = ()
    ) -> Iterator[StateCopy | bytes]:
        """Stream a consistent copy of one node's state.

        This is the low-level call behind `statehousectl backup`, which writes a backup file.

        Args:
            address: The client `host:port` of the node.
            known: Fingerprints of files to skip, for an incremental backup.

        Yields:
            A `StateCopy` manifest, and then the contents of its files in order, as chunks of bytes.

        Raises:
            UnavailableError: The connection failed. The stream is not resumed.
            PermissionDeniedError: The caller may not take backups.
        """
        self._scope.check_unpinned()
        return self._session.iterate(cluster.copy_state, address, known)

    def record_backup(self) -> None:
        """Report that a backup has been stored, for `statehouse_last_backup_timestamp_seconds`.

        `statehousectl backup` calls this. Nothing is committed.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
            PermissionDeniedError: The caller may not take backups.
        """
        self._scope.check_unfenced()
        self._session.run(reads.read_one, cluster_pb2.RecordBackupRequest())

    def record_erasure_export(self) -> None:
        """Report that the erasure log is up to date, for the alert `StatehouseErasureLogStale`.

        `statehousectl erasures --follow` calls this. Nothing is committed.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
            PermissionDeniedError: The caller may not take backups.
        """
        self._scope.check_unfenced()
        self._session.run(reads.read_one, cluster_pb2.RecordErasureExportRequest())

    def record_thread_expiry(self) -> None:
        """Report an expiry of the namespace's idle threads, for `StatehouseThreadExpiryOverdue`.

        `statehousectl expire --scheduled` calls this. Nothing is committed.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
            PermissionDeniedError: The caller may not write to the whole namespace.
        """
        self._scope.check_unfenced()
        request = requests.build(
            cluster_pb2.RecordThreadExpiryRequest, namespace=self._scope.namespace
        )
        self._session.run(reads.read_one, request)

    def export_erasures(self, *, after: int = 0) -> ErasureExport:
        """Return the erasures of all namespaces, including all acknowledged before the call.

        This is the call behind `statehousectl erasures`, which writes the log for a restore.

        Args:
            after: Return only erasures with a higher commit_ts.

        Returns:
            The erasures, and the range of commits that they cover. A caller who may take backups
            also gets the changes of access and of retention rules.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
            PointOutOfRangeError: `after` is later than the last commit.
            PermissionDeniedError: The caller may not read all namespaces.
        """
        self._scope.check_unpinned()
        return self._session.run(cluster.export_erasures, after)

    def transfer_leadership(self, name: str | None = None) -> Leader:
        """Transfer leadership to another member.

        Writes pause until it has taken over. On a slow link, that can take up to 30 s.

        Args:
            name: The new leader. Defaults to the most up-to-date member.

        Returns:
            The new leader.

        Raises:
            MembershipError: The transfer was rejected.
            UnavailableError: The cluster did not respond within the client's timeout.
            PermissionDeniedError: The caller lacks the `operate` permission.
            MixedClustersError: The addresses belong to two clusters. Nothing was changed.
        """
        self._scope.check_unfenced()
        return self._session.run(cluster.transfer_leadership, name)

    def _require_one(self) -> None:
        """Raise MixedClustersError if the addresses belong to two writable clusters."""
        self._session.run(cluster.require_one_cluster)
