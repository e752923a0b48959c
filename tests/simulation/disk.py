"""The persistent storage of a simulated machine: identity, journal and state machine."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
from statehouse_cluster.disk.identity import DataDirectory, Identity
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Member, Position
from statehouse_cluster.membership.bootstrap_rules import cluster_id_of
from statehouse_cluster.recovery import InstallMarker
from statehouse_cluster.settings import ClusterSettings

from tests.simulation.files import SimulatedFiles
from tests.simulation.interfaces import Environment, Node
from tests.simulation.machine import SimulatedMachine

DATA = Path("/disk/data")


class SimulatedDisk:
    """One disk. If a machine gets a new one, its peers can tell by the UUID."""

    def __init__(self, world: Environment, node: Node) -> None:
        self.files = SimulatedFiles(DATA.parent)
        self.files.on_sync = lambda: self._add_sync_delay(node)
        self.files.on_fault = world.cover
        self.disk_id = world.next_disk_id()
        """Identifies the disk in violations and votes. Unlike the UUID, a copy has its own."""
        store = world.new_store(self.disk_id, self.files, node)
        self.machine = SimulatedMachine(node.label, world.checker, store)
        self.machine.after_install = lambda: node.maybe_crash("between")
        self.uuid = ""
        """The UUID of its identity, once it has one."""
        self.detected_by: set[str] = set()
        """The UUIDs of the members that can tell that this disk is a copy."""
        self.is_rolled_back = False
        """It is an older copy that has taken the place of its original."""
        self.is_rejected = False
        """Startup was rejected, so no process is started with this disk again."""
        self.largest_flush_bytes = 0
        """The most that one flush has added to the journal."""
        self._node = node
        self._world = world
        self._options = world.options

    def settings(self, name: str) -> ClusterSettings:
        """Return the settings that the process starts with."""
        return ClusterSettings(
            name=name,
            directory=DataDirectory.open(DATA, self.files),
            peer_listen=self._node.peer_addresses[-1],
            client_address=f"{self._node.host}:2",
            join=True,
            timing=self._options.timing,
            bounds=self._options.bounds,
        )

    def identity(self, name: str) -> Identity:
        """Return the stored identity."""
        return self.settings(name).directory.identify(name)

    def identify(self, name: str) -> Member:
        """Create the identity if necessary, and return it as a cluster member."""
        settings = self.settings(name)
        self.uuid = settings.directory.identify(name).uuid
        return Member(name, self.uuid, settings.peer_listen, settings.client_address)

    def bootstrap_with(self, name: str, members: tuple[Member, ...]) -> None:
        """Make this disk an initial member of the cluster, as bootstrap.py would."""
        directory = self.settings(name).directory
        identity = directory.identify(name)
        cluster_id = cluster_id_of(members)
        directory.store(
            msgspec.structs.replace(identity, initial_members=members, cluster_id=cluster_id)
        )

    def copy_to(self, node: Node) -> SimulatedDisk:
        """Return a disk for `node` with the current contents of this one."""
        copy = SimulatedDisk(self._world, node)
        copy.files.take_over(self.files)
        copy.machine.store.take_over(self.machine.store)
        copy.uuid = self.uuid
        copy.largest_flush_bytes = self.largest_flush_bytes
        return copy

    def usage(self) -> list[tuple[str, int, int]]:
        """Return (name, bytes used, bytes allowed) for what an idle node stores."""
        bounds = self._options.bounds
        segment_bytes_max = self._options.segment_bytes + bounds.entry_bytes_max
        # Entries kept for a follower remain until the log grows again and triggers a compaction.
        held_bytes = bounds.journal_bytes_held_max + bounds.journal_bytes_retained_max
        # A flush goes into one segment, and the last segment is never dropped. A node that catches
        # up flushes many entries at once, and keeps them if no entry follows.
        last_segment_bytes_max = self._options.segment_bytes + self.largest_flush_bytes
        log_bytes = max(held_bytes + 3 * segment_bytes_max, last_segment_bytes_max)
        return [
            ("received snapshots", self.files.used_bytes(DATA / "incoming"), 0),
            ("offered snapshots", self.files.used_bytes(DATA / "outgoing"), 0),
            ("log", self.files.used_bytes(DATA / "journal"), log_bytes),
        ]

    def _add_sync_delay(self, node: Node) -> None:
        node.lag_s += node.sync_s
        if node.sync_s > self._options.sync_s:
            self._world.cover("sync delayed")


class CountingJournal(Journal):
    """A journal that counts truncations and compactions, and measures its flushes."""

    def __init__(
        self, world: Environment, disk: SimulatedDisk, directory: Path, files: Any, **options: Any
    ) -> None:
        self._simulated_disk = disk
        self._cover = world.cover
        sizes = {"segment_bytes": world.options.segment_bytes, "cache_bytes": 100_000}
        super().__init__(directory, files, **sizes, **options)

    def flush(self) -> None:
        if not self._pending:  # Most flushes are empty, and measuring them would slow the run.
            super().flush()
            return
        disk, before = self._simulated_disk, self.bytes_retained
        super().flush()
        disk.largest_flush_bytes = max(disk.largest_flush_bytes, self.bytes_retained - before)

    def compact_to(self, index: int) -> None:
        before = self.first_index
        super().compact_to(index)
        if self.first_index != before:
            self._cover("log compacted")

    def truncate_from(self, index: int) -> None:
        if index <= self.last_index:
            self._cover("conflicting entries truncated")
        super().truncate_from(index)


class CrashingInstallMarker:
    """The snapshot install marker, with an optional power loss before or after the install."""

    def __init__(self, marker: InstallMarker, maybe_crash: Callable[[str], None]) -> None:
        self._marker = marker
        self._maybe_crash = maybe_crash

    def write(self, position: Position) -> None:
        self._marker.write(position)
        self._maybe_crash("before")

    def remove(self) -> None:
        self._maybe_crash("after")
        self._marker.remove()
