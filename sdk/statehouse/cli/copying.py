"""Copies the state of a node into a backup, in as many attempts as it takes.

A copy is made of tables that never change. So after a break it goes on with those it has, at
another node if need be, and a later backup leaves out those of an earlier one.

A node's word that it is current proves nothing: it may be cut off from its peers. So a backup
begins with a linearizable read of the last commit, and accepts only a copy that contains it.
"""

from __future__ import annotations

import sys
import time
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from statehouse._backup_format import BackupRefused, Manifest
from statehouse.cli import output
from statehouse.errors import (
    InvalidRequestError,
    ProtocolError,
    StatehouseError,
    UnavailableError,
)
from statehouse.models.cluster import StateCopy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from statehouse._backup_format import StoredFile, Writer
    from statehouse._sync.client import Statehouse
    from statehouse.models.cluster import NodeStatus, StateFile

_MIB: Final = 1024 * 1024
_PAUSE_S: Final = 0.5
_REDRAW_S: Final = 0.2
_CATCH_UP_S: Final = 2.0
"""How long to wait for the preferred node to apply the last commit, before copying another."""
_POLL_S: Final = 0.05


class Copying:
    """One backup.

    timeout_s: gives up after this long without data. node: the member to copy from; "": one that
    does not lead. earlier: a backup whose tables are left out. stale: copies the most advanced node
    that responds, without a quorum, and labels the backup.
    """

    def __init__(
        self,
        client: Statehouse,
        timeout_s: float,
        node: str,
        earlier: tuple[Path, Manifest] | None,
        *,
        stale: bool = False,
    ) -> None:
        self._stale = stale
        self._required_ts = 0
        """The last commit that was acknowledged before the backup began."""
        self._client = client
        self._timeout_s = timeout_s
        self._node = node
        self._node_uuid = ""
        """The node whose tables are at hand; those of others differ."""
        self._earlier: Manifest | None = None
        self._tables: dict[bytes, StoredFile] = {}
        """Those at hand, by fingerprint."""
        if earlier is not None:
            path, manifest = earlier
            self._earlier, self._node_uuid = manifest, manifest.node_uuid
            self._add(replace(file, backup=file.backup or path.name) for file in manifest.files)

    def run(self, writer: Writer, tables: Iterable[StoredFile]) -> Manifest:
        """Writes a whole backup; `tables` are in it already."""
        self._add(tables)
        if not self._stale:
            self._required_ts = self._last_acknowledged()
        moved_s = time.monotonic()
        told = ""
        while True:
            count = len(self._tables)
            try:
                manifest = self._attempt(writer)
                writer.finish(manifest)
                return manifest
            except UnavailableError as error:
                writer.abandon()
                if len(self._tables) > count:
                    moved_s = time.monotonic()
                if time.monotonic() > moved_s + self._timeout_s:
                    raise
                if str(error) != told:
                    told = str(error)
                    output.note(f"the copy broke off and goes on: {told}")
                time.sleep(_PAUSE_S)

    def _last_acknowledged(self) -> int:
        try:
            return self._client.head().commit_ts
        except UnavailableError as error:
            raise BackupRefused(
                f"no backup was written, because no leader confirmed the last commit: {error}. If "
                "the cluster has lost its quorum, --stale saves what a node has, labelled as stale"
            ) from None

    def _add(self, tables: Iterable[StoredFile]) -> None:
        self._tables |= {table.fingerprint: table for table in tables if table.fingerprint}

    def _attempt(self, writer: Writer) -> Manifest:
        node = self._choose()
        parts = iter(self._client.cluster.stream_backup(node.address, tuple(self._tables)))
        copy = next(parts, None)
        if not isinstance(copy, StateCopy):
            raise ProtocolError(f"{node.name} does not say what it copies")
        if copy.commit_ts < self._required_ts:
            raise self._behind(copy.node_name, copy.commit_ts)
        since, self._node_uuid = self._since(copy), copy.node_uuid
        missing = [file for file in copy.files if file.fingerprint not in self._tables]
        writer.check_room(sum(file.size_bytes for file in missing))
        text = f"copying commits 1 to {copy.commit_ts} from {copy.node_name}"
        with progress(text, sum(file.size_bytes for file in missing)) as add:
            small = {file.name: self._receive(writer, file, parts, add) for file in missing}
        files = [small.get(file.name) or self._tables[file.fingerprint] for file in copy.files]
        return Manifest(
            cluster_id=copy.cluster_id,
            node_name=copy.node_name,
            node_uuid=copy.node_uuid,
            commit_ts=copy.commit_ts,
            committed_at_us=copy.committed_at_us,
            chain_head=copy.chain_head.hex(),
            store_format=copy.store_format,
            level=copy.level,
            since_commit_ts=since,
            stale=self._stale,
            files=tuple(
                replace(stored, name=file.name)
                for stored, file in zip(files, copy.files, strict=True)
            ),
        )

    def _since(self, copy: StateCopy) -> int:
        """Where the earlier backup ends; 0 without one."""
        earlier = self._earlier
        if earlier is None:
            return 0
        if earlier.cluster_id != copy.cluster_id:
            raise BackupRefused(
                f"the earlier backup is of cluster {earlier.cluster_id}, and this is cluster "
                f"{copy.cluster_id}: leave out --since"
            )
        if earlier.commit_ts > copy.commit_ts:
            raise UnavailableError(
                f"{copy.node_name} has {copy.commit_ts} commits, fewer than the earlier backup"
            )
        return earlier.commit_ts

    def _receive(
        self, writer: Writer, file: StateFile, parts: Iterator[object], add: Callable[[int], None]
    ) -> StoredFile:
        writer.begin(file.name, file.fingerprint, file.size_bytes)
        while writer.left_bytes:
            data = next(parts, None)
            if data is None:
                raise UnavailableError("the node ended the copy early")
            if not isinstance(data, bytes) or len(data) > writer.left_bytes:
                raise ProtocolError(f"the node sends more than all of {file.name}")
            writer.write(data)
            add(len(data))
        stored = writer.end()
        self._add([stored])
        return stored

    def _choose(self) -> NodeStatus:
        """The node to copy from: the one asked for, that of the tables at hand, or a follower."""
        nodes = self._serving_nodes()
        newest = max(nodes, key=lambda node: (node.commit_ts, self._preference(node)))
        if self._stale:
            return newest
        # A healthy follower applies a commit a moment after the leader does.
        preferred = max(nodes, key=self._preference)
        give_up_at_s = time.monotonic() + _CATCH_UP_S
        while preferred.commit_ts < self._required_ts and time.monotonic() < give_up_at_s:
            time.sleep(_POLL_S)
            preferred = self._client.cluster.status(preferred.address)
        current = [node for node in (preferred, *nodes) if node.commit_ts >= self._required_ts]
        if not current:
            raise self._behind(newest.name, newest.commit_ts)
        return max(current, key=self._preference)

    def _preference(self, node: NodeStatus) -> tuple[bool, bool, bool]:
        return node.node_uuid == self._node_uuid, node.role != "leader", bool(node.leader_name)

    def _serving_nodes(self) -> list[NodeStatus]:
        """The members that can be copied; raises UnavailableError if there are none."""
        status = self._client.cluster.status()
        if self._node and self._node not in {member.name for member in status.members}:
            names = ", ".join(member.name for member in status.members)
            raise InvalidRequestError(
                f"{self._node} is no member; give --node one of {names}, or leave it out"
            )
        nodes, reason = [], "none serves"
        for member in status.members:
            if self._node in ("", member.name):
                try:
                    node = self._client.cluster.status(member.client_address)
                except StatehouseError as error:
                    reason = str(error)
                    continue
                if node.lifecycle == "serving" and node.cluster_id == status.cluster_id:
                    nodes.append(node)
        if not nodes:
            raise UnavailableError(f"no node can be copied: {reason}")
        return nodes

    def _behind(self, name: str, commit_ts: int) -> UnavailableError:
        return UnavailableError(
            f"{name} has only {commit_ts} of the {self._required_ts} commits that were "
            "acknowledged before the backup began; copy a node that is up to date"
        )


@contextmanager
def progress(text: str, total_bytes: int) -> Iterator[Callable[[int], None]]:
    """Gives a function that counts bytes that are done, and shows them on standard error."""
    if not sys.stderr.isatty():
        output.note(f"{text}: {total_bytes / _MIB:.1f} MiB")
    done_bytes, shown_s = 0, 0.0
    with output.live_line() as show:

        def add(size_bytes: int) -> None:
            nonlocal done_bytes, shown_s
            done_bytes += size_bytes
            if time.monotonic() > shown_s + _REDRAW_S or done_bytes == total_bytes:
                shown_s = time.monotonic()
                show(f"{text}: {done_bytes / _MIB:.1f} of {total_bytes / _MIB:.1f} MiB")

        yield add
