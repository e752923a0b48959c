"""A deterministic cluster in one thread: time, network, disks and faults derive from one seed.

A run has two phases. First, faults are injected while clients work. Then the cluster is healed and
must recover (convergence.py). A failed check, an exception in a node, or a cluster that does not
converge is a Violation.

The workloads: `Clients` send requests directly to a node, `Users` go through the SDK,
`LeaseHolders` use leases, `Bookings` compete for slots with range reads, and `Erasers` erase data.
`Taggers` change the attribute index.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.simulation.bookings import Bookings
from tests.simulation.checker import Violation
from tests.simulation.clients import Clients
from tests.simulation.convergence import Convergence
from tests.simulation.erasers import Erasers
from tests.simulation.faults import Faults
from tests.simulation.holders import LeaseHolders
from tests.simulation.options import Options
from tests.simulation.taggers import Taggers
from tests.simulation.uploaders import Uploaders
from tests.simulation.users import Users, virtual_sdk
from tests.simulation.webhooks import Webhooks
from tests.simulation.world import Report, World


class Simulation:
    """One run: a world, and the clients and faults that act on it. Not reused."""

    def __init__(self, options: Options) -> None:
        world = self.world = World(options)
        self._clients = Clients(world)
        with virtual_sdk(world):
            self.users = Users(world)
        self._lease_holders = LeaseHolders(world)
        self._bookings = Bookings(world)
        self._webhooks = Webhooks(world)
        self._erasers = Erasers(world)
        self._uploaders = Uploaders(world)
        self._faults = Faults(world, self._clients)
        world.stop_callbacks += [self._clients.on_node_stopped, self.users.on_node_stopped]

    def run(self) -> Report:
        """Run the simulation. A violation is returned in the report, not raised."""
        world = self.world
        with self.environment():
            try:
                self._run_phases()
            except Violation as violation:
                world.report.violation = str(violation)
            except Exception as error:  # any exception would stop a real node
                world.report.violation = f"{type(error).__name__}: {error}"
                world.report.cause = error
        return world.final_report()

    @contextmanager
    def environment(self) -> Iterator[None]:
        """Make production code run in the simulated world, and stop all nodes afterwards."""
        world = self.world
        with world.virtual_environment(), virtual_sdk(world), world.store_directory():
            try:
                yield
            finally:
                for node in world.nodes.values():
                    node.machine.kill()

    def settle(self) -> None:
        """Heal the cluster, and raise Violation unless it recovers completely."""
        Convergence(
            self.world, self._clients, self.users, self._bookings, self._webhooks, self._erasers
        ).settle()
        self._uploaders.check()

    def _run_phases(self) -> None:
        world = self.world
        heals_at = world.now + world.options.faulty_s
        world.bootstrap()
        self._faults.begin()
        self._run_clients()
        self.users.begin()
        self._lease_holders.begin()
        self._bookings.begin()
        self._webhooks.begin()
        self._erasers.begin()
        Taggers(world).begin()
        self._uploaders.begin()
        world.run_until(heals_at)
        self.settle()

    def _run_clients(self) -> None:
        world = self.world
        if world.is_healed:
            return
        self._clients.send_burst()
        delay_s = world.random.expovariate(world.options.client_rate)
        world.at(world.now + delay_s, self._run_clients)
