"""The protocols through which disks, links, monitors and the network use their node and world.

An attribute is typed `Any` where its real type would cause an import cycle.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from statehouse_cluster.raft.node import RaftNode
from statehouse_cluster.startup import Components
from statehouse_server.core.model import Submission

from tests.simulation.checker import Checker
from tests.simulation.files import SimulatedFiles
from tests.simulation.machine import SimulatedMachine
from tests.simulation.options import Options
from tests.simulation.stores import Store


class Node(Protocol):
    """Implemented and documented by `node.SimulatedNode`."""

    host: str
    peer_addresses: list[str]
    name: str
    label: str
    uuid: str
    disk_id: str
    incarnation: int
    level: int
    is_up: bool
    paused: bool
    is_suspended: bool
    has_read_links: bool
    lag_s: float
    sync_s: float
    raft: RaftNode | None
    components: Components
    machine: SimulatedMachine
    disk: Any
    links: Any
    monitor: Any

    def now_us(self) -> int: ...
    def wake(self, at: float) -> None: ...
    def enqueue(self, event: Callable[[], None]) -> None: ...
    def enqueue_if_up(self, event: Callable[[], None]) -> None: ...
    def receive(self, connection: Any, payload: bytes) -> None: ...
    def receive_on_read_link(self, connection: Any, payload: bytes) -> None: ...
    def cover(self, name: str) -> None: ...
    def run_in_background(self, incarnation: int, job: Callable[[], None]) -> None: ...
    def maybe_crash(self, step: str) -> None: ...


class Environment(Protocol):
    """Implemented and documented by `world.World`."""

    options: Options
    now: float
    begin_us: int
    random: Random
    checker: Checker
    is_healed: bool
    kinds_sent: Counter[str]
    added_uuids: set[str]
    network: Any

    def clock(self) -> float: ...
    def at(self, due_s: float, action: Callable[[], None]) -> None: ...
    def run_until(self, end: float) -> bool: ...
    def at_address(self, address: str) -> Node | None: ...
    def next_disk_id(self) -> str: ...
    def new_store(self, disk_id: str, files: SimulatedFiles, node: Node) -> Store: ...
    def restart_later(self, node: Node) -> None: ...
    def on_node_stopped(self, node: Node) -> None: ...
    def cover(self, name: str) -> None: ...
    def trace(self, *fields: object) -> None: ...
    def elected(self, node: Node) -> None: ...
    def decided(self, name: str, submission: Submission, result: object) -> None: ...
