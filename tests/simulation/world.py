"""A whole cluster in one thread: time, network, disks and faults are inputs drawn from one seed.

A run has two parts: faults while clients work, then a healed cluster that must come to an end
(settling.py). Whatever the checker sees to be impossible, any exception of a node, and a cluster
that does not converge, is a Violation. Time jumps from one event to the next.
"""

from __future__ import annotations

import hashlib
import heapq
import shutil
import tempfile
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest import mock
from uuid import UUID

import pysyncobj.syncobj as library
from statehouse_cluster.disk import identity, segment
from statehouse_cluster.snapshots import checkpoint, transfer
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Rejected

from tests.simulation.bookings import Bookings
from tests.simulation.checker import Checker, Violation
from tests.simulation.clients import Clients
from tests.simulation.faults import Faults
from tests.simulation.forgetters import Forgetters
from tests.simulation.holders import Holders
from tests.simulation.network import Network
from tests.simulation.node import SimulatedNode
from tests.simulation.settling import Settling
from tests.simulation.stores import MemoryStore, RocksStore
from tests.simulation.tallies import Tallies
from tests.simulation.users import Users, virtual_sdk

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from statehouse_cluster.interfaces import Member
    from statehouse_server.core.model import Submission

    from tests.checkers.history import Operation
    from tests.simulation.disk import SimulatedDisk
    from tests.simulation.options import Options
    from tests.simulation.stores import Store

_BEGIN = 1000.0
_BEGIN_US = 1_700_000_000_000_000
_EVENTS_MAX = 5_000_000


@dataclass
class Report:
    """What a run did, and what it met."""

    seed: int
    virtual_s: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    marks: Counter[str] = field(default_factory=Counter)
    """How often each rare thing happened."""
    trace: str = ""
    violation: str = ""
    cause: Exception | None = None
    """What a node raised, if that was it."""
    details: str = ""
    """The same as text, which goes from process to process."""


class World:
    """One run. Not reused."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.now = _BEGIN
        self.begin_us = _BEGIN_US
        self.random = Random(f"run {options.seed}")
        self.checker = Checker()
        self.checker.clock = self.clock
        self.history: list[Operation] = []
        self.tallies = Tallies()
        self.report = Report(options.seed)
        self.is_healed = False
        self.nodes: dict[str, SimulatedNode] = {}
        """By host."""
        self.network = Network(self, options)
        self.clients = Clients(self)
        with virtual_sdk(self):
            self.users = Users(self)
        self.holders = Holders(self)
        self.bookings = Bookings(self)
        self.forgetters = Forgetters(self)
        self.event_count = 0
        self.kinds_sent: Counter[str] = Counter()
        self.added_uuids: set[str] = set()
        """Of disks that founded the cluster, or that somebody asked a leader to add."""
        self.lost_uuids: set[str] = set()
        """Of disks that were wiped or replaced."""
        self._disk_count = 0
        self._name_count = 0
        self._folder: Path | None = None
        """Where the real stores lie, if this seed has them."""
        self._faults = Faults(self)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._hash = hashlib.blake2b(digest_size=16)
        self._answers: dict[bytes, tuple[str, object]] = {}

    # -- Time

    def clock(self) -> float:
        """Seconds, for the product."""
        return self.now

    @property
    def now_ns(self) -> int:
        """For recordings."""
        return int(self.now * 1e9)

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Runs an action at a virtual time."""
        self.event_count += 1
        heapq.heappush(self._events, (when, self.event_count, action))

    def run_until(self, end: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Lets time pass to `end`, or until `done`, called every 50 ms of it, is true."""
        next_look = self.now
        events = self._events
        while events and events[0][0] <= end:
            when, _, action = heapq.heappop(events)
            if when > self.now:
                self.now = when
            action()
            if self.now >= next_look:
                next_look = self.now + 0.05
                if done():
                    return True
            if self.event_count > _EVENTS_MAX:
                raise Violation("the cluster is busy without end")
        # Others may have waited for longer meanwhile.
        self.now = max(self.now, end)
        return done()

    # -- A run

    def run(self) -> Report:
        """The whole run; a violation is in the report, not raised."""
        with self._virtual_machine(), virtual_sdk(self), self._folder_for_stores():
            try:
                self._found()
                self._faults.begin()
                self._clients_work()
                self.users.begin()
                self.holders.begin()
                self.bookings.begin()
                self.forgetters.begin()
                self.run_until(_BEGIN + self.options.faulty_s)
                Settling(self).settle()
            except Violation as violation:
                self.report.violation = str(violation)
            except Exception as error:  # whatever a node raises stops it: a violation too
                self.report.violation = f"{type(error).__name__}: {error}"
                self.report.cause = error
            finally:
                for node in self.nodes.values():
                    node.machine.kill()
        self.report.virtual_s = self.now - _BEGIN
        self.report.trace = self._hash.hexdigest()
        return self.report

    @contextmanager
    def _virtual_machine(self) -> Iterator[None]:
        """The product's clock is the world's; so are its chance and its locks."""
        uuids = SimpleNamespace(uuid4=lambda: UUID(int=self.random.getrandbits(128)))
        with (
            mock.patch.object(library, "monotonicTime", new=self.clock),
            mock.patch.object(identity, "uuid", uuids),
            mock.patch.object(identity, "_take_lock", return_value=-1),
            # The states are small here, and minutes are long.
            mock.patch.object(checkpoint, "CHUNK_BYTES", self.options.snapshot_piece_bytes),
            mock.patch.object(transfer, "IDLE_S", 6.0),
            mock.patch.object(transfer, "PROBLEM_S", 3.0),
            mock.patch.object(segment, "LONG_BYTES", self.options.long_bytes),
        ):
            yield

    @contextmanager
    def _folder_for_stores(self) -> Iterator[None]:
        if not self.options.rocksdb:
            yield
            return
        self.mark("state kept in RocksDB")
        memory = Path("/dev/shm")
        self._folder = Path(
            tempfile.mkdtemp(
                prefix="statehouse-simulation-", dir=memory if memory.is_dir() else None
            )
        )
        try:
            yield
        finally:
            shutil.rmtree(self._folder)

    def _found(self) -> None:
        """Nothing fails yet: bootstrap.py has attackers of its own."""
        for number in range(1, self.options.nodes + 1):
            self.add_host(f"n{number}")
        founders = list(self.nodes.values())
        members = tuple(node.disk.identify(node.name) for node in founders)
        self.added_uuids.update(member.uuid for member in members)
        for node in founders:
            node.disk.join_founders(node.name, members)
            node.start()

    def new_name(self) -> str:
        """A name that no node ever had."""
        self._name_count += 1
        return f"m{self._name_count}"

    def add_host(self, name: str) -> SimulatedNode:
        """A new machine with an empty disk, for a node of this name; it is not started."""
        host = f"n{len(self.nodes) + 1}"
        node = self.nodes[host] = SimulatedNode(self, host, name)
        return node

    def at_address(self, address: str) -> SimulatedNode | None:
        """Whoever may listen there."""
        return self.nodes.get(address.partition(":")[0])

    def node_of(self, member: Member) -> SimulatedNode | None:
        """The node with the member's disk; None when the disk is gone."""
        node = self.at_address(member.peer_address)
        return node if node is not None and node.uuid == member.uuid else None

    def next_disk_id(self) -> str:
        self._disk_count += 1
        return f"disk {self._disk_count}"

    def new_store(self, disk: SimulatedDisk, node: SimulatedNode) -> Store:
        """An empty store for a new disk."""
        if self._folder is None:
            return MemoryStore(disk.files, node.now_us)
        folder = self._folder / disk.disk_id.replace(" ", "-")
        return RocksStore(folder, disk.files, node.now_us)

    def restart_later(self, node: SimulatedNode) -> None:
        """Starts a node that is down again, soon or late."""
        if self.is_healed:
            self.at(self.now + 0.1, node.start)
        else:
            self.at(
                self.now + self.random.choice((0.05, 1.0, 6.0)) * self.random.random(), node.start
            )

    def _clients_work(self) -> None:
        if self.is_healed:
            return
        self.clients.some_requests()
        delay_s = self.random.expovariate(self.options.client_rate)
        self.at(self.now + delay_s, self._clients_work)

    # -- What is noted

    def count(self, what: str) -> None:
        self.report.counts[what] += 1

    def mark(self, what: str) -> None:
        self.report.marks[what] += 1

    def trace(self, *what: object) -> None:
        self._hash.update(repr((self.now, *what)).encode())

    def elected(self, node: SimulatedNode) -> None:
        self.mark("leader elected")
        if self.network.clogged:
            self.mark("leader elected under clog")
        if self.network.blocked:
            self.mark("leader elected in a partition")
        self.trace("leads", node.host)

    def decided(self, name: str, submission: Submission, answer: object) -> None:
        """A node answers a user's commit; a later attempt at it gets the same answer.

        Or it hears that the answer is no longer kept. That takes an hour: here, a clock that jumps.
        """
        if isinstance(answer, Rejected) and answer.reason == Reason.OP_ID_EXPIRED:
            if not self.report.counts["fault: clock jump"]:
                raise Violation(f"{name} has forgotten an answer within an hour: {answer.message}")
            return
        answered_by, first = self._answers.setdefault(submission.transaction, (name, answer))
        if first != answer:
            raise Violation(f"{answered_by} answered {first} to what {name} answers {answer}")
        if first is not answer:
            self.mark("retry answered from its receipt")
