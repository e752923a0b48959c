"""Schedules faults, and injects those that affect processes, disks and clocks.

Each kind of fault occurs at the rate that the seed's options give it, until the cluster is healed.
Network faults are in network_faults.py and membership changes in member_faults.py.
"""

import errno
from collections.abc import Callable

from tests.simulation.clients import Clients
from tests.simulation.member_faults import MemberFaults
from tests.simulation.network_faults import NetworkFaults
from tests.simulation.node import SimulatedNode
from tests.simulation.options import FAULTS
from tests.simulation.targets import Targets
from tests.simulation.world import World

_HOUR_US = 3_600_000_000


class Faults:
    """The faults of one run."""

    def __init__(self, world: World, clients: Clients) -> None:
        self._world = world
        self._random = world.random
        self._targets = Targets(world)
        self._kinds: dict[str, Callable[[], None]] = {
            "kill": self._kill,
            "kill all": self._kill_all,
            "power loss": self._power_loss,
            "power loss everywhere": self._power_loss_everywhere,
            "crash at an operation": self._crash_at_operation,
            "crash in an install": self._crash_in_install,
            "disk error": self._disk_error,
            "failing sync": self._failing_sync,
            "full disk": self._full_disk,
            "low disk space": self._low_disk_space,
            "slow disk": self._slow_disk,
            "pause": self._pause,
            "clock jump": self._clock_jump,
            **NetworkFaults(world, self._targets).kinds,
            **MemberFaults(world, self._targets, clients).kinds,
        }
        if set(self._kinds) != set(FAULTS):
            raise ValueError("the fault kinds differ from options.FAULTS")

    def begin(self) -> None:
        for kind in self._world.options.rates:
            self._schedule(kind)

    def _schedule(self, kind: str) -> None:
        delay_s = self._random.expovariate(self._world.options.rates[kind])
        self._world.at(self._world.now + delay_s, lambda: self._inject(kind))

    def _inject(self, kind: str) -> None:
        if self._world.is_healed:
            return
        self._world.count(f"fault: {kind}")
        self._world.trace("fault", kind)
        self._kinds[kind]()
        self._schedule(kind)

    # -- Processes

    def _kill(self) -> None:
        self._on_random_node(lambda node: self._stop([node], SimulatedNode.kill, "node killed"))

    def _kill_all(self) -> None:
        self._stop(self._targets.up(), SimulatedNode.kill, "all nodes killed")

    def _power_loss(self) -> None:
        self._on_random_node(
            lambda node: self._stop([node], SimulatedNode.lose_power, "node lost power")
        )

    def _power_loss_everywhere(self) -> None:
        self._stop(self._targets.up(), SimulatedNode.lose_power, "all nodes lost power")

    def _pause(self) -> None:
        self._on_random_node(lambda node: node.pause(self._random_end_time()))

    def _clock_jump(self) -> None:
        """Move a node's wall clock forward or back by up to a few hours."""

        def jump(node: SimulatedNode) -> None:
            node.clock_ahead_us += int(self._random.uniform(-2.0, 2.5) * _HOUR_US)
            self._world.cover("clock jumped")

        self._on_random_node(jump)

    # -- Disks

    def _crash_at_operation(self) -> None:
        self._on_random_node(
            lambda node: node.disk.files.crash_at(
                node.disk.files.operation_count + self._random.randint(1, 60)
            )
        )

    def _crash_in_install(self) -> None:
        """Arm every node, since any of them may install the next snapshot."""
        for node in self._targets.up():
            node.crash_in_install = self._random.choice(("before", "between", "after"))

    def _disk_error(self) -> None:
        def fail(node: SimulatedNode) -> None:
            files, error_number = node.disk.files, self._random.choice((errno.EIO, errno.ENOSPC))
            files.fail_at(files.operation_count + self._random.randint(1, 60), error_number)

        self._on_random_node(fail)

    def _failing_sync(self) -> None:
        self._on_random_node(lambda node: node.disk.files.fail_next_sync(errno.EIO))

    def _full_disk(self) -> None:
        """Fill the disk: the node rejects client writes, and its file writes fail."""

        def fill(node: SimulatedNode) -> None:
            node.disk.files.is_full, node.has_disk_space = True, False
            self._world.at(self._random_end_time(), node.free_disk)

        self._on_random_node(fill)

    def _low_disk_space(self) -> None:
        def reject_writes(node: SimulatedNode) -> None:
            node.has_disk_space = False
            self._world.at(self._random_end_time(), node.free_disk)

        self._on_random_node(reject_writes)

    def _slow_disk(self) -> None:
        def slow(node: SimulatedNode) -> None:
            node.sync_s = self._random.choice((0.02, 0.1, 0.4))

            def recover() -> None:
                node.sync_s = self._world.options.sync_s

            self._world.at(self._random_end_time(), recover)

        if self._world.options.has("maintenance") and (leader := self._targets.leader()):
            slow(leader)
        else:
            self._on_random_node(slow)

    # -- Targets and durations

    def _on_random_node(self, action: Callable[[SimulatedNode], None]) -> None:
        node = self._targets.some_node()
        if node is not None:
            action(node)

    def _stop(
        self, nodes: list[SimulatedNode], stop: Callable[[SimulatedNode], None], effect: str
    ) -> None:
        """Stop the nodes, and restart each after a while."""
        for node in nodes:
            stop(node)
            self._world.restart_later(node)
        if nodes:
            self._world.cover(effect)

    def _random_end_time(self) -> float:
        return self._world.now + self._random.uniform(0.1, self._world.options.fault_s)
