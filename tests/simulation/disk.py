"""What one simulated machine keeps: a data directory with identity and journal, and the state."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership.bootstrap_rules import cluster_id_of
from statehouse_cluster.settings import ClusterSettings

from tests.simulation.files import SimulatedFiles
from tests.simulation.machine import SimulatedMachine

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from statehouse_cluster.disk.identity import Identity
    from statehouse_cluster.interfaces import Position
    from statehouse_cluster.recovery import InstallMarker

    from tests.simulation.node import SimulatedNode
    from tests.simulation.world import World

DATA = Path("/disk/data")


class SimulatedDisk:
    """One disk. A machine may get another one; then its peers know the difference by the uuid."""

    def __init__(self, world: World, node: SimulatedNode) -> None:
        self.files = SimulatedFiles(DATA.parent)
        self.files.on_sync = lambda: self._syncing(node)
        self.disk_id = world.next_disk_id()
        """Names the disk in violations and for votes: a copy of a disk has another one."""
        self.machine = SimulatedMachine(node.label, world.checker, world.new_store(self, node))
        self.machine.after_install = lambda: node.maybe_crash("between")
        self.uuid = ""
        """Of its identity, once it has one."""
        self.refused_by: set[str] = set()
        """Members that know this disk for a copy, by uuid."""
        self.is_refused = False
        """No process starts with it any more."""
        self._host = node.host
        self._world = world
        self._options = world.options

    def settings(self, name: str) -> ClusterSettings:
        """What the process is started with."""
        return ClusterSettings(
            name=name,
            directory=DataDirectory.open(DATA, self.files),
            peer_listen=f"{self._host}:1",
            client_address=f"{self._host}:2",
            join=True,
            timing=self._options.timing,
            bounds=self._options.bounds,
        )

    def identity(self, name: str) -> Identity:
        """What is stored of the node."""
        return self.settings(name).directory.identify(name)

    def identify(self, name: str) -> Member:
        """The disk as a member of a cluster; its identity is durable."""
        settings = self.settings(name)
        self.uuid = settings.directory.identify(name).uuid
        return Member(name, self.uuid, settings.peer_listen, settings.client_address)

    def join_founders(self, name: str, members: tuple[Member, ...]) -> None:
        """Belongs to the cluster of `members` from now on, as bootstrap.py leaves it."""
        directory = self.settings(name).directory
        identity = directory.identify(name)
        cluster_id = cluster_id_of(members)
        directory.store(
            msgspec.structs.replace(identity, bound_members=members, cluster_id=cluster_id)
        )

    def copy_to(self, node: SimulatedNode) -> SimulatedDisk:
        """A disk for `node` with all that a reader finds on this one now."""
        copy = SimulatedDisk(self._world, node)
        copy.files.take_over(self.files)
        copy.machine.store.take_over(self.machine.store)
        copy.uuid = self.uuid
        return copy

    def usage(self) -> list[tuple[str, int, int]]:
        """What an idle node keeps: a name, its bytes, and how many are enough."""
        bounds = self._options.bounds
        largest_bytes = self._options.segment_bytes + bounds.group_bytes_max
        # A log is cut when it grows, not when a follower ceases to need it.
        held_bytes = bounds.journal_bytes_held_max + bounds.journal_bytes_retained_max
        log_bytes = held_bytes + 3 * largest_bytes
        return [
            ("received snapshots", self.files.used_bytes(DATA / "incoming"), 0),
            ("offered snapshots", self.files.used_bytes(DATA / "outgoing"), 0),
            ("log", self.files.used_bytes(DATA / "journal"), log_bytes),
        ]

    @staticmethod
    def _syncing(node: SimulatedNode) -> None:
        node.lag_s += node.sync_s


class WatchedJournal(Journal):
    """Tells when entries are taken back, which is the rarest thing, and when the log is cut."""

    _mark: Callable[[str], None] = staticmethod(lambda what: None)

    @classmethod
    def open_watched(cls, world: World, directory: Path, files: Any, **more: Any) -> WatchedJournal:
        sizes = {"segment_bytes": world.options.segment_bytes, "cache_bytes": 100_000}
        journal = cls.open(directory, files, **sizes, **more)
        journal._mark = world.mark
        return journal

    def compact_to(self, index: int) -> None:
        before = self.first_index
        super().compact_to(index)
        if self.first_index != before:
            self._mark("journal cut")

    def truncate_from(self, index: int) -> None:
        if index <= self.last_index:
            self._mark("conflicting entries taken back")
        super().truncate_from(index)


class CrashingNote:
    """The note of an install, with a power loss beside its steps when one is due."""

    def __init__(self, note: InstallMarker, maybe_crash: Callable[[str], None]) -> None:
        self._note = note
        self._maybe_crash = maybe_crash

    def write(self, position: Position) -> None:
        self._note.write(position)
        self._maybe_crash("before")

    def remove(self) -> None:
        self._maybe_crash("after")
        self._note.remove()
