"""The changes of a simulated cluster's members, and transfers of its leadership, at bad times."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_cluster.interfaces import (
    Member,
    MembershipBusyError,
    MembershipRejectedError,
    NotLeaderError,
)
from statehouse_cluster.membership import learner
from statehouse_cluster.raft.configuration import Change, majority

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse_cluster.interfaces import Outcome
    from statehouse_cluster.raft.configuration import Configuration
    from statehouse_cluster.raft.node import RaftNode

    from tests.simulation.clients import Request
    from tests.simulation.disk import SimulatedDisk
    from tests.simulation.node import SimulatedNode
    from tests.simulation.targets import Targets
    from tests.simulation.world import World

_MEMBERS_MAX = 6
_LEARNER_PATIENCE_S = 6.0
_COPIES_MAX = 2


class MemberFaults:
    """One learner at a time, as in the product; changes whenever somebody asks for one.

    Removed nodes run on until their host gets another disk. Hosts and names are used again.
    """

    def __init__(self, world: World, targets: Targets) -> None:
        self._world = world
        self._random = world.random
        self._targets = targets
        self._learning: str | None = None
        self._copied: tuple[SimulatedNode, SimulatedDisk, Configuration] | None = None
        self._copies = 0
        self._former: dict[str, tuple[str, SimulatedDisk]] = {}
        """By host: the disk that its machine had before, and the name of the node."""
        self._mistaken: set[str] = set()
        """Hosts whose machines have that disk again, for a while."""
        self.kinds: dict[str, Callable[[], None]] = {
            "add a member": lambda: self._add(seeded=True),
            "add a member unseeded": lambda: self._add(seeded=False),
            "remove a member": self._remove,
            "replace a member": self._replace,
            "wipe a disk": self._wipe,
            "copy a disk back": self._copy_back,
            "start a copy": self._start_copy,
            "two changes at once": self._two_changes,
            "transfer": self._transfer,
            "put a removed disk back": self._put_back,
        }

    def _add(self, *, seeded: bool) -> None:
        leader = self._targets.leader()
        if leader is None or leader.engine is None or self._learning is not None:
            return
        configuration = leader.engine.configuration()
        if len(configuration.members) >= _MEMBERS_MAX:
            return
        node = self._waiting(configuration) or self._newcomer()
        if not node.is_up:
            return
        self._world.added_uuids.add(node.uuid)
        if seeded:
            self._learning = node.name
            request = self._world.clients.change(leader, "learner")
            leader.requests.append(lambda engine: self._learn(leader, engine, node, request))
        else:
            self._change(leader, Change.ADD, node.member)

    def _waiting(self, configuration: Configuration) -> SimulatedNode | None:
        """A node with an empty disk that nobody has added yet."""
        waiting = [
            node
            for node in self._targets.up()
            if node.machine.position().index == 0 and node.name not in configuration.names
        ]
        return self._random.choice(waiting) if waiting else None

    def _newcomer(self) -> SimulatedNode:
        """Starts a node with an empty disk, often under a name or on a host of a removed one."""
        removed = self._world.checker.removed_uuids
        gone = [
            node
            for node in self._world.nodes.values()
            if node.uuid in removed and node.host not in self._mistaken
        ]
        taken = {node.name for node in self._world.nodes.values()} - {node.name for node in gone}
        names = sorted({node.name for node in gone} - taken)
        name = self._random.choice(names) if names and self._random.random() < 0.5 else ""
        if name:
            self._world.mark("name used again")
        if gone and self._random.random() < 0.5:
            self._world.mark("host used again")
            node = self._random.choice(gone)
            self._replace_disk(node, name or self._world.new_name())
        else:
            node = self._world.add_host(name or self._world.new_name())
        node.start()
        return node

    def _learn(
        self, leader: SimulatedNode, engine: RaftNode, node: SimulatedNode, request: Request
    ) -> None:
        """As learner.py does: replicate, and let it vote once it is near."""
        del self._world.clients.open[request]
        try:
            learner.begin(engine, leader.parts, node.member)
        except (NotLeaderError, MembershipBusyError, MembershipRejectedError):
            self._learning = None
            return
        give_up_at = self._world.now + _LEARNER_PATIENCE_S
        self._world.at(
            self._world.now + 0.05, lambda: self._look(leader, engine, node.member, give_up_at)
        )

    def _look(
        self, leader: SimulatedNode, engine: RaftNode, member: Member, give_up_at: float
    ) -> None:
        if leader.engine is not engine or member.name not in engine.learners():
            self._learning = None
            return
        matched = engine.match_index(member.name)
        if matched > 0 and engine.log.last_index - matched <= 8:
            self._learning = None

            def then(outcome: Outcome) -> None:
                self._world.mark("add failed" if outcome.error else "learner became a member")
                engine.drop_learner(member.name)

            self._change(leader, Change.ADD, member, then)
        elif self._world.now > give_up_at or self._world.is_healed:
            self._learning = None
            self._world.mark("learner given up")
            engine.drop_learner(member.name)
        else:
            self._world.at(
                self._world.now + 0.05, lambda: self._look(leader, engine, member, give_up_at)
            )

    def _remove(self) -> None:
        """Whoever lost its disk goes first: without it the others may be too few."""
        leader = self._targets.leader()
        if leader is None or leader.engine is None:
            return
        configuration = leader.engine.configuration()
        names = self._lost_names(configuration) or sorted(configuration.names)
        if len(configuration.members) > 1:
            self._change(leader, Change.REMOVE, Member(self._random.choice(names), "", "", ""))

    def _lost_names(self, configuration: Configuration) -> list[str]:
        lost = self._world.lost_uuids
        return [member.name for member in configuration.members if member.uuid in lost]

    def _wipe(self) -> None:
        """A member's disk is gone. It starts again with an empty one, under its old name."""
        leader = self._targets.leader()
        if leader is None or leader.engine is None or not self._can_lose_one(leader.engine):
            return
        member = self._random.choice(leader.engine.configuration().members)
        node = self._world.node_of(member)
        if node is None or node.host in self._mistaken:
            return
        self._world.mark("disk lost")
        self._world.lost_uuids.add(member.uuid)
        node.lose_power()
        self._replace_disk(node, node.name)
        self._world.restart_later(node)
        self._world.at(self._world.now + self._random.uniform(0.5, 5.0), self._remove)

    def _replace_disk(self, node: SimulatedNode, name: str) -> None:
        self._former[node.host] = node.name, node.disk
        node.replace_disk(name)

    def _put_back(self) -> None:
        """After a power cut a machine starts with the disk of a removed member.

        Its successor had the address, and mostly the name. It is off meanwhile, runs as a copy
        elsewhere, or is lost. If not, somebody notices and puts it back.
        """
        leader = self._targets.leader()
        removed = self._world.checker.removed_uuids
        hosts = {host for host, (_, disk) in self._former.items() if disk.uuid in removed}
        hosts -= self._mistaken
        if not hosts or leader is None or leader.engine is None:
            return
        node, successor = self._world.nodes[self._random.choice(sorted(hosts))], ""
        if node.uuid in {member.uuid for member in leader.engine.configuration().members}:
            self._world.mark("removed disk back at its successor's address")
            successor = node.uuid
        is_lost = self._random.random() < 0.3 and self._can_lose_one(leader.engine)
        if self._random.random() < 0.3:
            self._copy_elsewhere(leader.engine, node)
        if self._random.random() < 0.5:
            for other in self._targets.up():
                other.lose_power()
                self._world.restart_later(other)
        self._exchange_disks(node)
        if is_lost and successor:
            self._mistaken.discard(node.host)
            del self._former[node.host]
            self._world.lost_uuids.add(successor)
            self._world.at(self._world.now + self._random.uniform(0.5, 5.0), self._remove)
            return
        back_at = self._world.now + self._random.uniform(0.1, self._world.options.fault_s)
        self._world.at(back_at, lambda: self._exchange_disks(node))

    def _exchange_disks(self, node: SimulatedNode) -> None:
        self._mistaken ^= {node.host}
        node.lose_power()
        former = self._former[node.host]
        self._former[node.host] = node.name, node.disk
        node.name, node.disk = former
        node.free_disk()
        self._world.restart_later(node)

    def _copy_back(self) -> None:
        """A member stops, its disk is copied, and some time later the copy is put in its place."""
        leader = self._targets.leader()
        if leader is None or leader.engine is None or self._world.options.rocksdb:
            return
        if self._copied is None:
            node = self._world.node_of(self._random.choice(leader.engine.configuration().members))
            if node is not None and node.is_up:
                node.end()
                known = node.parts.engine.configuration()
                self._copied = node, node.disk.copy_to(node), known
                self._world.restart_later(node)
            return
        node, copy, known = self._copied
        members = leader.engine.configuration().members
        if node.uuid != copy.uuid:
            self._copied = None
        elif _needs(known, members, node) and self._all_remember_more(leader.engine, node, copy):
            self._copied = None
            self._world.mark("disk copied back")
            self._world.lost_uuids.add(node.uuid)
            copy.refused_by = {member.uuid for member in members}
            node.lose_power()
            node.disk = copy
            self._world.restart_later(node)
            self._world.at(self._world.now + self._random.uniform(2.0, 8.0), self._remove)

    def _all_remember_more(
        self, engine: RaftNode, node: SimulatedNode, copy: SimulatedDisk
    ) -> bool:
        """Whether each other member has seen a start of the disk that its copy knows nothing of.

        If those that have are down together with the disk, more is lost than a cluster bears.
        """
        known = copy.identity(node.name).boots.ids
        for member in engine.configuration().members:
            other = self._world.node_of(member)
            if other is None or not other.is_up:
                return False
            seen = {disk.uuid: disk.boot for disk in other.parts.identity.peers}
            if other is not node and seen.get(node.uuid, known[-1]) in known:
                return False
        return self._can_lose_one(engine)

    def _start_copy(self) -> None:
        """Somebody starts a second process with a copy of a member's disk, on another host."""
        leader = self._targets.leader()
        if leader is None or leader.engine is None or self._world.options.rocksdb:
            return
        members = leader.engine.configuration().members
        node = self._world.node_of(self._random.choice(members))
        if node is not None:
            self._copy_elsewhere(leader.engine, node)

    def _copy_elsewhere(self, engine: RaftNode, node: SimulatedNode) -> None:
        members = engine.configuration().members
        if not node.is_up or len(members) < 2 or self._copies >= _COPIES_MAX:
            return
        if self._world.options.rocksdb:  # Its files are on the real disk.
            return
        known = node.parts.engine.configuration().members
        if len(known) < 2 or not all(self._has_state(member) for member in (*members, *known)):
            return
        self._copies += 1
        self._world.mark("copy started beside its member")
        copy = self._world.add_host(node.name)
        copy.disk = node.disk.copy_to(copy)
        copy.disk.refused_by = {member.uuid for member in members}
        copy.start()

    def _has_state(self, member: Member) -> bool:
        """Without it a member knows nobody, and takes whoever calls.

        In the product a node has the state before it is a member.
        """
        node = self._world.node_of(member)
        return node is None or node.machine.position().index > 0

    def _can_lose_one(self, engine: RaftNode) -> bool:
        """Whether the cluster keeps all data without any one disk."""
        configuration = engine.configuration()
        changing = any(request.kind.endswith("a member") for request in self._world.clients.open)
        return (
            engine.is_ready()
            and not changing
            and configuration == engine.applied_configuration()
            and len(configuration.members) >= 3
            and not self._lost_names(configuration)
        )

    def _replace(self) -> None:
        """A member dies for good, is removed, and another one comes in its place."""
        leader = self._targets.leader()
        if leader is None or leader.engine is None:
            return
        configuration = leader.engine.configuration()
        others = [member for member in configuration.members if member.name != leader.name]
        if not others or self._lost_names(configuration):
            return
        member = self._random.choice(others)
        lost = self._world.node_of(member)
        if lost is None:
            return
        if lost.is_up:
            lost.lose_power()

        def then(outcome: Outcome) -> None:
            # It runs on, and has to find out.
            self._world.restart_later(lost)
            if outcome.error is None:
                self._world.mark("member replaced")
                self._add(seeded=True)

        self._change(leader, Change.REMOVE, Member(member.name, "", "", ""), then)

    def _two_changes(self) -> None:
        leader = self._targets.leader()
        if leader is None or leader.engine is None:
            return
        for _ in range(2):
            self._random.choice((self._remove, lambda: self._add(seeded=False)))()

    def _change(
        self,
        leader: SimulatedNode,
        change: Change,
        member: Member,
        then: Callable[[Outcome], None] | None = None,
    ) -> None:
        request = self._world.clients.change(leader, f"{change.value} a member", then)
        leader.requests.append(lambda engine: engine.change(change, member, request))

    def _transfer(self) -> None:
        leader = self._targets.leader()
        if leader is None or leader.engine is None:
            return
        names = sorted(leader.engine.configuration().names - {leader.name})
        recent = list(self._world.checker.terms.values())[-4:]
        led = [name for name in names if name in recent]
        target = self._random.choice([None, *names, *led, *led])
        request = self._world.clients.change(leader, "transfer")
        leader.requests.append(lambda engine: engine.transfer(target, request))


def _needs(known: Configuration, members: tuple[Member, ...], node: SimulatedNode) -> bool:
    """Whether a copy of the node's disk can do nothing without one of today's members.

    It asks the members that it knows. If the node was alone then, it needs nobody to lead.
    """
    refusing = {member.uuid for member in members} - {node.uuid}
    others = [member for member in known.members if member.uuid not in refusing]
    return len(others) < majority(len(known.members))
