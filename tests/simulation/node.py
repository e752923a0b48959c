"""One simulated node: the product's consensus on a clock, a disk and a network in memory.

Real are identity, start, journal, Raft, admission and the parts that hold them together
(`startup.Parts`). A round does what consensus.py does in one. The process can end (a kill keeps
what the machine holds, a power loss keeps what was synced) and start again. Between rounds it
sleeps until something arrives or a deadline of its engine has passed.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from statehouse_cluster import startup
from statehouse_cluster.disk.identity import IdentityError
from statehouse_cluster.disk.record import JournalFailedError
from statehouse_cluster.interfaces import LEVEL_MIN, Member
from statehouse_cluster.membership.admission import (
    Admission,
    OutdatedNodeError,
    StaleDataDirectoryError,
)
from statehouse_cluster.raft.configuration import Configuration
from statehouse_cluster.raft.node import RaftNode
from statehouse_cluster.snapshots.transfer import SnapshotTransfer
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.storage.table_rows import StoreFailedError

from tests.simulation.disk import CrashingNote, SimulatedDisk, WatchedJournal
from tests.simulation.files import Crash
from tests.simulation.holders import SimulatedEndings
from tests.simulation.links import SimulatedLinks
from tests.simulation.snapshots import SimulatedConnections
from tests.simulation.watch import Watch

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse_server.core.model import Submission

    from tests.simulation.machine import SimulatedMachine
    from tests.simulation.network import Connection
    from tests.simulation.world import World

_SLEEP_S_MAX = 1.0
"""A round that nobody needs, now and then, is harmless and finds a deadline that was missed."""

LATEST_LEVEL = LEVEL_MIN + 7
"""What the latest release knows. When the cluster is healed, all nodes run that."""

_REPORTS = {
    "truncated a torn write left by a crash": "journal: truncated a torn write left by a crash",
    "completing the installation": "interrupted install finished",
    "installed the snapshot": "snapshot installed",
    "this node was removed": "removed node noted it",
}
"""How lines of a node's log begin, and what they are counted as."""


class Ended(Exception):
    """The process ended while it waited for its disk."""


class Inbox:
    """Stands where the poller stands: outcomes go out first, then what arrived is handed on."""

    def __init__(self, node: SimulatedNode) -> None:
        self.events: list[Callable[[], None]] = []
        self._node = node

    def poll(self, timeout_s: float) -> None:
        self._node.hand_out()
        self._node.take_reads()
        events, self.events = self.events, []
        for event in events:
            event()


class SimulatedNode:
    """A process on a host of its own, up or down; `name` and disk may be replaced."""

    parts: startup.Parts
    """Of the process that runs, or ran last."""
    links: SimulatedLinks

    def __init__(self, world: World, host: str, name: str) -> None:
        self.host = host
        self.name = name
        self.clock_ahead_us = 0
        """How wrong this machine's wall clock is."""
        self.disk = SimulatedDisk(world, self)
        self.engine: RaftNode | None = None
        self.has_room = True
        """Whether clients may still write, as DiskReserve would say."""
        self.sync_s = world.options.sync_s
        """How long this disk takes for a sync."""
        self.level = FEATURE_LEVEL if world.options.trimmers else LEVEL_MIN
        """The highest feature level that its program knows."""
        self._level_needed = LEVEL_MIN
        self.lag_s = 0.0
        """How long ago, within the round under way, it began."""
        self.life = 0
        """Which process this is, counted from one."""
        self.requests: list[Callable[[RaftNode], None]] = []
        self.reads: list[Callable[[RaftNode], None]] = []
        """Requests that need not wait for the disk."""
        self.crash_in_install = ""
        """Where the next install of a snapshot is cut short: "before", "between" or "after"."""
        self._world = world
        self._wake_at: float | None = None
        self._busy_until = 0.0

    @property
    def is_up(self) -> bool:
        return self.engine is not None

    @property
    def paused(self) -> bool:
        return self._busy_until > self._world.now + 0.05

    @property
    def label(self) -> str:
        """Its name; with the host, where the two differ."""
        return self.name if self.name == self.host else f"{self.name} on {self.host}"

    @property
    def disk_id(self) -> str:
        return self.disk.disk_id

    @property
    def uuid(self) -> str:
        return self.disk.uuid

    @property
    def member(self) -> Member:
        """The node as it would be added."""
        return Member(self.name, self.uuid, f"{self.host}:1", f"{self.host}:2")

    @property
    def machine(self) -> SimulatedMachine:
        return self.disk.machine

    # -- Life and death

    def start(self) -> None:
        """Starts the process; a disk that fails meanwhile ends it again."""
        if self.is_up or self.disk.is_refused:
            return
        self.life += 1
        self._choose_program()
        self.machine.start()
        try:
            self._assemble()
        except Crash:
            self.lose_power()
            self._world.restart_later(self)
        except (OSError, JournalFailedError):
            self._world.mark("start failed by its disk")
            self.end()
            self._world.restart_later(self)
        except (startup.StartupError, IdentityError) as refusal:
            if "feature level" in str(refusal):
                self._need_later_program()
                return
            self._world.mark("start refused")
            self.disk.is_refused = True
            self.end()
        else:
            self._busy_until, self.lag_s = self._world.now + self.lag_s, 0.0
            self._wake_at = None
            self.wake(self._world.now)

    def _assemble(self) -> None:
        """As `startup.start_parts`, without threads and sockets."""
        world, disk = self._world, self.disk
        identity = startup.identify(settings := replace(disk.settings(self.name), level=self.level))
        disk.uuid = identity.uuid
        identity, journal, note = startup.open_disk(
            settings,
            identity,
            self.machine,
            disk.files,
            self.report,
            partial(WatchedJournal.open_watched, world),
            boot_id=f"{world.random.getrandbits(64):016x}",
        )
        world.checker.started(self.disk_id, journal.term, journal.vote)
        self._renew()
        admission = Admission(
            startup.build_hello(settings, identity),
            lambda cluster_id: self.parts.adopt_cluster(cluster_id),
            self.report,
            disconnect=lambda name: self.links.disconnect(name),
            update=lambda **changes: self.parts.update_identity(**changes),
            send_probe=lambda address, hello, done: self.links.send_probe(address, hello, done),
            clock=world.clock,
            seen=identity.peers,
        )
        self.links = SimulatedLinks(self, world.network, admission)
        randomness = Random(f"{world.options.seed} {self.host} {self.life}")
        self.snapshots = SnapshotTransfer(
            outgoing=settings.directory.outgoing,
            incoming=settings.directory.incoming,
            files=disk.files,
            machine=self.machine,
            connections=SimulatedConnections(world, self),
            clock=world.clock,
            randomness=randomness,
            report=self.report,
        )
        engine = RaftNode(
            offload=self._run_beside_disk if world.options.attends else None,
            name=identity.name,
            uuid=identity.uuid,
            journal=journal,
            machine=self.machine,
            initial_configuration=Configuration(identity.bound_members),
            links=self.links,
            poller=self.inbox,
            snapshots=self.snapshots,
            timing=settings.timing,
            bounds=settings.bounds,
            randomness=randomness,
            level=settings.level,
        )
        admission.engine, admission.snapshots = engine, self.snapshots
        self.parts = startup.Parts(
            settings=settings,
            identity=identity,
            engine=engine,
            journal=journal,
            links=self.links,
            snapshots=self.snapshots,
            admission=admission,
            poller=self.inbox,
            gate=None,
            wakeup=None,
            note=CrashingNote(note, self.maybe_crash),
            listener=None,
            report=self.report,
        )
        self.engine = engine
        self.endings = SimulatedEndings(self) if self._world.options.holders else None

    def _renew(self) -> None:
        """What a process does not know of the one before."""
        world = self._world
        self.requests, self.reads = [], []
        self.watch, self.inbox = Watch(world, self), Inbox(self)
        self._disk_chance = Random(f"disk {world.options.seed} {self.host} {self.life}")
        self.awaits_disk = False

    def _choose_program(self) -> None:
        """Somebody may have installed a later release, or gone back to an earlier one."""
        if not self._world.options.upgrades:
            return
        if self._world.is_healed:
            self.level = LATEST_LEVEL
            return
        random = Random(f"program {self._world.options.seed} {self.host} {self.life}")
        level = self.level + random.choice((1, 2) if self.life == 1 else (-2, -1, 0, 1))
        self.level = min(max(level, self._level_needed), LATEST_LEVEL)
        self._level_needed = LEVEL_MIN

    def _need_later_program(self) -> None:
        self._world.mark("earlier program refused")
        self._level_needed = self.level + 1
        self.end()
        self._world.restart_later(self)

    def report(self, line: str) -> None:
        for beginning, mark in _REPORTS.items():
            if line.startswith(beginning):
                self._world.mark(mark)

    def end(self) -> None:
        """The process ends; the machine it runs on goes on, and so do its sockets' last words."""
        self._world.network.process_ended(self)
        self._let_go()
        self.disk.files.kill()
        self.machine.kill()

    def lose_power(self) -> None:
        """What was not synced is lost, kept or torn; the machine says goodbye to nobody."""
        if self._world.random.random() < 0.5:
            self._world.network.process_ended(self)
        else:
            self._world.network.machine_lost(self)
        self._let_go()
        self.disk.files.crash(self._world.random)
        self.machine.lose_power(self._world.random)

    def _let_go(self) -> None:
        if self.engine is not None:
            self.links.close()
        self.engine = None
        self.lag_s = 0.0
        self._world.clients.node_ended(self)
        self._world.users.node_ended(self)

    def replace_disk(self, name: str) -> None:
        """Ends the process for good. The next one has an empty disk, and this name."""
        if self.is_up:
            self.end()
        self.name = name
        self.disk = SimulatedDisk(self._world, self)

    def free_disk(self) -> None:
        """Somebody made room on it."""
        self.disk.files.is_full, self.has_room = False, True

    def heal(self) -> None:
        """Nothing is wrong with its machine any more, but for what a disk is about to do."""
        self.crash_in_install = ""
        self.free_disk()
        self.sync_s = self._world.options.sync_s
        if self._world.options.upgrades and self.is_up:
            self.end()
        self.start()

    def pause(self, until: float) -> None:
        """The process stands still and does not know it."""
        self._busy_until = max(self._busy_until, until)

    # -- For who serves users here

    def now_us(self) -> int:
        """This machine's wall clock."""
        return self._world.begin_us + int(self._world.now * 1e6) + self.clock_ahead_us

    def met(self, what: str) -> None:
        self._world.mark(what)

    def decided(self, submission: Submission, answer: object) -> None:
        """An op id was answered; whoever asks again gets the same answer."""
        self._world.decided(self.name, submission, answer)

    # -- Rounds

    def wake(self, at: float) -> None:
        """Runs a round at `at`, or as soon after it as the node can."""
        at = max(at, self._busy_until)
        if self._wake_at is None or at < self._wake_at:
            self._wake_at = at
            self._world.at(at, lambda: self._run(at))

    def try_to(self, event: Callable[[], None]) -> None:
        """As `notice`, if there is a process."""
        if self.is_up:
            self.notice(event)

    def notice(self, event: Callable[[], None]) -> None:
        """Something reaches the process: it is handled in its next round."""
        self.inbox.events.append(event)
        self.wake(self._world.now)

    def take(self, connection: Connection, payload: bytes) -> None:
        """A message arrives."""
        if self.engine is not None:
            self._world.trace(self.host, connection.link.node.host, payload)
            self.inbox.events.append(partial(self.links.on_payload, connection, payload))
            self.wake(self._world.now + self._world.random.uniform(0.0, 0.004))

    def _run_beside_disk(self, work: Callable[[], None], attend: Callable[[], bool]) -> None:
        """As `poller.offload`: the world goes on while the disk works, and so does `attend`."""
        world, engine, lag_s, chance = self._world, self.engine, self.lag_s, self._disk_chance
        self.awaits_disk, attends = True, True
        for _ in range(chance.randint(0, 4)):
            world.run_until(world.now + chance.uniform(0.0, 0.005 + self.sync_s))
            if self.engine is not engine:
                raise Ended
            attends = attends and attend()
        work()
        self.awaits_disk, self.lag_s = False, lag_s

    def _run(self, at: float) -> None:
        if at != self._wake_at or self.engine is None:
            return
        self._wake_at = None
        if self.awaits_disk:
            return
        now = self._world.now
        if self._busy_until > now:
            self.wake(self._busy_until)
            return
        try:
            self._round(self.engine)
        except Ended:
            return
        except Crash:
            self._world.mark("crashed at an operation of its disk")
            self.lose_power()
            self._world.restart_later(self)
            return
        except OutdatedNodeError:
            self._need_later_program()
            return
        except StaleDataDirectoryError:
            self._world.mark("old copy refused")
            self._world.checker.old_copy(self.label, is_one=bool(self.disk.refused_by))
            self.disk.is_refused = True
            self.end()
            return
        except (OSError, JournalFailedError, StoreFailedError):
            self._world.mark("stopped by an error of its disk")
            self._world.random.choice((self.end, self.lose_power))()
            self._world.restart_later(self)
            return
        self.watch.round_ended(self.engine)
        self._rest(self.engine)

    def _round(self, engine: RaftNode) -> None:
        """As `Consensus._round`."""
        requests, self.requests = self.requests, []
        for request in requests:
            request(engine)
        self.take_reads()
        if self.endings is not None:
            self.endings.look(engine, self._world.now)
        engine.step(0.0)
        self.snapshots.tick()
        self.parts.install_fetched()
        self.parts.note_removal()
        self.hand_out()

    def _rest(self, engine: RaftNode) -> None:
        """The round took its time; the next one comes when there is something to do."""
        now, random = self._world.now, self._world.random
        took_s = self.lag_s + random.uniform(5e-4, 0.004)
        self.lag_s = 0.0
        self._busy_until = max(self._busy_until, now + took_s)
        if self.inbox.events or self.requests or self.reads or engine.has_work():
            self.wake(now)
        else:
            due_at = min(engine.next_deadline(), now + _SLEEP_S_MAX)
            self.wake(max(due_at, now) + random.uniform(0.0, self._world.options.timing.poll_s))

    def run_beside(self, life: int, job: Callable[[], None]) -> None:
        """Runs a job as another thread of this process; its syncs do not hold up the rounds."""
        if not self.is_up or self.life != life:
            return
        lag_s = self.lag_s
        try:
            job()
        except Crash:
            self._world.mark("crashed beside a round")
            self.lose_power()
            self._world.restart_later(self)
        else:
            self.lag_s = lag_s

    def take_reads(self) -> None:
        reads, self.reads = self.reads, []
        for read in reads:
            read(self.engine)

    def hand_out(self) -> None:
        """Outcomes go to the clients: before each wait, and at the end of a round."""
        if self.engine is not None:
            for outcome in self.engine.take_outcomes():
                outcome.ticket.ended(self, outcome)

    def maybe_crash(self, where: str) -> None:
        if self.crash_in_install == where:
            self.crash_in_install = ""
            self._world.mark(f"power lost {where} an install's steps")
            raise Crash(where)
