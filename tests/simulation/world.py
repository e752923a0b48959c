"""The environment of a simulated run: virtual time, seeded randomness, nodes and network.

Virtual time jumps from one event to the next. See simulation.py for the run itself.
"""

import hashlib
import heapq
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock
from uuid import UUID

import pysyncobj.syncobj as library
from statehouse_cluster.disk import identity, segment
from statehouse_cluster.interfaces import Member
from statehouse_cluster.network import connection
from statehouse_cluster.snapshots import transfer
from statehouse_cluster.snapshots import transfer as checkpoint
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Rejected, Submission

from tests.checkers.history import Operation
from tests.simulation.atomic_operations import AtomicOperations
from tests.simulation.checker import Checker, Violation
from tests.simulation.files import SimulatedFiles
from tests.simulation.network import Network
from tests.simulation.node import SimulatedNode
from tests.simulation.options import Options
from tests.simulation.stores import MemoryStore, RocksStore, Store

_START_MONOTONIC_S = 1000.0
_START_WALL_CLOCK_US = 1_700_000_000_000_000
_EVENTS_MAX = 5_000_000


@dataclass
class Report:
    """The result of one run."""

    seed: int
    virtual_s: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    coverage: Counter[str] = field(default_factory=Counter)
    """How often each rare condition was reached."""
    trace: str = ""
    violation: str = ""
    cause: Exception | None = None
    """The exception that a node raised, if that was the violation."""
    details: str = ""
    """Its traceback as text, which can be passed between processes."""


class World:
    """The environment of one run. Not reused."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.now = _START_MONOTONIC_S
        self.begin_us = _START_WALL_CLOCK_US
        self.random = Random(f"run {options.seed}")
        self.checker = Checker()
        self.checker.clock = self.clock
        self.history: list[Operation] = []
        self.atomic_operations = AtomicOperations()
        self.report = Report(options.seed)
        self.is_healed = False
        self.nodes: dict[str, SimulatedNode] = {}
        """By host."""
        self.network = Network(self, options)
        self.event_count = 0
        self.kinds_sent: Counter[str] = Counter()
        self.added_uuids: set[str] = set()
        """The UUIDs of initial members, and of nodes that a leader was asked to add."""
        self.lost_uuids: set[str] = set()
        """The UUIDs of disks that were wiped or replaced."""
        self._disk_count = 0
        self._name_count = 0
        self._directory: Path | None = None
        """The directory of the RocksDB stores, if this seed uses them."""
        self.stop_callbacks: list[Callable[[SimulatedNode], None]] = []
        """Called whenever a node's process stops."""
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._trace_hash = hashlib.blake2b(digest_size=16)
        self._results: dict[bytes, tuple[str, object]] = {}

    # -- Time

    def clock(self) -> float:
        """Return the virtual monotonic time in seconds."""
        return self.now

    @property
    def now_ns(self) -> int:
        """The virtual time, for operation histories."""
        return int(self.now * 1e9)

    def at(self, due_s: float, action: Callable[[], None]) -> None:
        """Schedule an action at a virtual time."""
        self.event_count += 1
        heapq.heappush(self._events, (due_s, self.event_count, action))

    def run_until(self, end: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Run events until time `end`, or until `done`, polled every 50 virtual ms, is true."""
        next_poll = self.now
        events = self._events
        while events and events[0][0] <= end:
            due_s, _, action = heapq.heappop(events)
            if due_s > self.now:
                self.now = due_s
            action()
            if self.now >= next_poll:
                next_poll = self.now + 0.05
                if done():
                    return True
            if self.event_count > _EVENTS_MAX:
                raise Violation("too many events: the cluster is livelocked")
        # A nested call may already have advanced the time further.
        self.now = max(self.now, end)
        return done()

    # -- Setup

    @contextmanager
    def virtual_environment(self) -> Iterator[None]:
        """Make the production code use virtual time, seeded UUIDs, and no file locks."""
        uuids = SimpleNamespace(uuid4=lambda: UUID(int=self.random.getrandbits(128)))
        with (
            mock.patch.object(library, "monotonicTime", new=self.clock),
            mock.patch.object(identity, "uuid", uuids),
            mock.patch.object(identity, "_take_lock", return_value=-1),
            # Scale sizes and timeouts down to those of a simulated run.
            mock.patch.object(checkpoint, "CHUNK_BYTES", self.options.snapshot_chunk_bytes),
            mock.patch.object(transfer, "IDLE_S", 6.0),
            mock.patch.object(transfer, "FAILURE_BACKOFF_S", 3.0),
            mock.patch.object(segment, "LONG_BYTES", self.options.long_bytes),
            mock.patch.object(connection, "SEND_QUEUE_BYTES_MAX", self.options.send_queue_bytes),
        ):
            yield

    @contextmanager
    def store_directory(self) -> Iterator[None]:
        if not self.options.rocksdb:
            yield
            return
        self.cover("state kept in RocksDB")
        memory = Path("/dev/shm")
        self._directory = Path(
            tempfile.mkdtemp(
                prefix="statehouse-simulation-", dir=memory if memory.is_dir() else None
            )
        )
        try:
            yield
        finally:
            shutil.rmtree(self._directory)

    def bootstrap(self) -> None:
        """Create the initial members without faults. bootstrap.py is tested separately."""
        for number in range(1, self.options.nodes + 1):
            self.add_host(f"n{number}")
        initial_nodes = list(self.nodes.values())
        members = tuple(node.disk.identify(node.name) for node in initial_nodes)
        self.added_uuids.update(member.uuid for member in members)
        for node in initial_nodes:
            node.disk.bootstrap_with(node.name, members)
            node.start()

    def new_name(self) -> str:
        """Return a name that no node has had."""
        self._name_count += 1
        return f"m{self._name_count}"

    def add_host(self, name: str) -> SimulatedNode:
        """Create a machine with an empty disk for a node of this name, without starting it."""
        host = f"n{len(self.nodes) + 1}"
        node = self.nodes[host] = SimulatedNode(self, host, name)
        return node

    def at_address(self, address: str) -> SimulatedNode | None:
        """Return the node on the host at this address, if any."""
        node = self.nodes.get(address.partition(":")[0])
        is_listening = node and address in (node.member.client_address, *node.peer_addresses)
        return node if is_listening else None

    def node_of(self, member: Member) -> SimulatedNode | None:
        """Return the node that has the member's disk, or None if the disk is gone."""
        node = self.at_address(member.client_address)
        return node if node is not None and node.uuid == member.uuid else None

    def next_disk_id(self) -> str:
        self._disk_count += 1
        return f"disk {self._disk_count}"

    def new_store(self, disk_id: str, files: SimulatedFiles, node: SimulatedNode) -> Store:
        """Return an empty store for a new disk."""
        if self._directory is None:
            return MemoryStore(files, node.now_us)
        directory = self._directory / disk_id.replace(" ", "-")
        return RocksStore(directory, files, node.now_us)

    def on_node_stopped(self, node: SimulatedNode) -> None:
        for callback in self.stop_callbacks:
            callback(node)

    def restart_later(self, node: SimulatedNode) -> None:
        """Restart a stopped node after a random delay."""
        if self.is_healed:
            self.at(self.now + 0.1, node.start)
        else:
            self.at(
                self.now + self.random.choice((0.05, 1.0, 6.0)) * self.random.random(), node.start
            )

    # -- Recording

    def count(self, name: str) -> None:
        self.report.counts[name] += 1

    def cover(self, name: str) -> None:
        self.report.coverage[name] += 1

    def trace(self, *fields: object) -> None:
        self._trace_hash.update(repr((self.now, *fields)).encode())

    def final_report(self) -> Report:
        self.report.virtual_s = self.now - _START_MONOTONIC_S
        self.report.trace = self._trace_hash.hexdigest()
        return self.report

    def elected(self, node: SimulatedNode) -> None:
        self.cover("leader elected")
        if self.network.clogged:
            self.cover("leader elected under clog")
        if self.network.blocked:
            self.cover("leader elected in a partition")
        self.trace("elected", node.host)

    def decided(self, name: str, submission: Submission, result: object) -> None:
        """Check that every retry of a commit gets the same result.

        The result may also have expired. That takes an hour, which here requires a clock jump.
        """
        if isinstance(result, Rejected) and result.reason == Reason.OP_ID_EXPIRED:
            if not self.report.counts["fault: clock jump"]:
                raise Violation(f"{name} lost a stored result within an hour: {result.message}")
            return
        first_node, first = self._results.setdefault(submission.transaction, (name, result))
        if first != result:
            raise Violation(
                f"{first_node} returned {first}, but {name} returned {result} for a retry"
            )
        if first is not result:
            self.cover("retry served from its stored result")
