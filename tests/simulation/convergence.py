"""The end of a run: all faults stop, and the cluster must recover.

It must elect a leader in time, converge, respond to every request, and serve all SDK users. Then
the whole history is checked against the log with tests/checkers.
"""

from collections import Counter
from functools import partial

from statehouse_cluster.interfaces import Member
from statehouse_cluster.raft.configuration import Change
from statehouse_cluster.raft.node import RaftNode

from tests.checkers import order
from tests.checkers.history import OK, Commit, Get, validate
from tests.helpers.chain import check_chain
from tests.simulation import restores
from tests.simulation.bookings import Bookings
from tests.simulation.checker import Violation
from tests.simulation.clients import Clients, Request
from tests.simulation.erasers import Erasers
from tests.simulation.history_rows import commits_of_others, events_of
from tests.simulation.holders import LeaseChecker
from tests.simulation.node import LATEST_LEVEL, SimulatedNode
from tests.simulation.slow_links import SlowLinkChecks
from tests.simulation.stores import MemoryStore
from tests.simulation.taggers import check_searches
from tests.simulation.users import User, Users
from tests.simulation.webhooks import Webhooks
from tests.simulation.world import World

_SETTLE_S = 60.0
"""A healed cluster must have converged by then."""
_ELECTION_TIMEOUTS_MAX = 10
"""A healed cluster must have a leader within this many election timeouts."""
_RECONNECT_S = 5.0
"""The time allowed for all nodes to start and reconnect.

A node may still be paused, a dial may fail, or a connection may be half-open.
"""
_USER_TIMEOUT_S = 120.0
"""All users of a healed cluster must have succeeded by then."""
_USER_ATTEMPTS = 4
"""A pending disk fault or an earlier clock jump may still fail a call, but not its retries."""
_SERVING_ATTEMPTS_MAX = 10
_LAG_ENTRIES_MAX = 20
_CLEANUP_S = 60.0
"""By then even a slow download has finished, and no snapshot is needed any more."""


class Convergence:
    """The second phase of a run."""

    def __init__(
        self,
        world: World,
        clients: Clients,
        users: Users,
        bookings: Bookings,
        webhooks: Webhooks,
        erasers: Erasers,
    ) -> None:
        self._world = world
        self._clients = clients
        self._users = users
        self._bookings = bookings
        self._webhooks = webhooks
        self._erasers = erasers
        self._is_writing = False

    def settle(self) -> None:
        """Heal the cluster, and raise Violation unless it recovers completely."""
        world = self._world
        world.is_healed = True
        world.network.heal()
        for node in list(world.nodes.values()):
            node.heal()
        timeout_s = _RECONNECT_S + _ELECTION_TIMEOUTS_MAX * world.options.timing.election_max_s
        if not world.run_until(world.now + timeout_s, lambda: self._ready_leader() is not None):
            raise Violation(f"no leader after {timeout_s} s: {self._describe_nodes()}")
        self._remove_lost_members()
        self._check_catch_up_during_writes()
        self._converge()
        self._check_serving()
        world.run_until(world.now + _USER_TIMEOUT_S, lambda: not self._users.busy)
        self._check_users_succeed()
        if not world.run_until(world.now + _SETTLE_S, self._has_converged):
            remaining = Counter(request.kind for request in self._clients.open)
            raise Violation(
                f"requests got no response: {dict(remaining)}; {self._describe_nodes()}"
            )
        if world.options.has("bandwidth"):
            self._check_slow_links()
        self._check_final_state()
        self._check_cleanup()

    def _converge(self) -> SimulatedNode:
        """Wait until all members have applied the whole log, and return the leader."""
        if not self._world.run_until(self._world.now + _SETTLE_S, self._has_converged):
            raise Violation(f"the healed cluster did not converge: {self._describe_nodes()}")
        return self._ready_leader()

    def _check_slow_links(self) -> None:
        world, checks = self._world, SlowLinkChecks(self._world, self._clients)
        # Let the last pauses end, and the last delayed messages arrive.
        world.run_until(world.now + max(world.options.fault_s, world.options.late_s))
        checks.compact_tiny_segments(self._converge())
        checks.check_large_writes(self._converge())
        checks.check_deaf_leader(self._converge(), has_backlog=world.random.random() < 0.5)
        self._converge()

    def _check_catch_up_during_writes(self) -> None:
        """Check that every follower catches up while writes continue."""
        world = self._world
        end = world.now + _SETTLE_S

        def write() -> None:
            leader = self._ready_leader()
            if leader is not None and self._is_writing:
                self._clients.write(leader)
                world.at(world.now + world.random.uniform(0.02, 0.1), write)

        self._is_writing = True
        write()
        if not world.run_until(end, self._has_caught_up):
            raise Violation(f"a follower never catches up during writes: {self._describe_nodes()}")
        self._is_writing = False

    def _has_caught_up(self) -> bool:
        """Whether every member has applied nearly all of the leader's log."""
        leader = self._ready_leader()
        if leader is None or leader.raft is None:
            return False
        log = leader.raft.log
        threshold = max(log.first_index, log.last_index - _LAG_ENTRIES_MAX)
        nodes = [self._world.node_of(member) for member in leader.raft.configuration().members]
        return all(node and node.raft and node.raft.applied_index() >= threshold for node in nodes)

    def _check_cleanup(self) -> None:
        """Check that unused snapshots are deleted and logs are within their size limit."""
        if not self._world.run_until(
            self._world.now + _CLEANUP_S, lambda: not self._excess_disk_usage()
        ):
            raise Violation("; ".join(self._excess_disk_usage()))

    def _excess_disk_usage(self) -> list[str]:
        return [
            f"{node.label} keeps {used_bytes} bytes of {name}, limit {limit_bytes}"
            for node in self._world.nodes.values()
            if node.is_up
            for name, used_bytes, limit_bytes in node.disk.usage()
            if used_bytes > limit_bytes
        ]

    def _remove_lost_members(self) -> None:
        """Remove the members whose disks are lost, as an operator would."""
        deadline = self._world.now + _SETTLE_S
        while self._world.now < deadline:
            leader = self._ready_leader()
            if leader is not None and leader.raft is not None:
                lost = self._lost_members(leader.raft)
                if not lost:
                    return
                # "rem" is the value of Change.REMOVE.
                request = self._clients.change(leader, "rem a member")
                leader.requests.append(partial(_remove, lost[0], request))
                self._world.run_until(self._world.now + 5.0, partial(self._is_finished, request))
            self._world.run_until(self._world.now + 0.1)
        raise Violation(f"a lost member cannot be removed: {self._describe_nodes()}")

    def _lost_members(self, raft: RaftNode) -> list[Member]:
        members = raft.configuration().members
        return [member for member in members if member.uuid in self._world.lost_uuids]

    def _is_finished(self, request: Request) -> bool:
        return request not in self._clients.open

    def _check_serving(self) -> None:
        """Check that a write and a read succeed. A pending disk fault may require retries."""
        world = self._world
        for _ in range(_SERVING_ATTEMPTS_MAX):
            leader = self._wait_for_leader()
            requests = self._clients.write(leader), self._clients.read(leader)
            world.run_until(
                world.now + 5.0,
                lambda requests=requests: not any(r in self._clients.open for r in requests),
            )
            if all(r.operation is not None and r.operation.outcome == OK for r in requests):
                return
        raise Violation(f"a healed cluster accepts no writes: {self._describe_nodes()}")

    def _check_users_succeed(self) -> None:
        """Check that each user can commit and read, with the SDK finding the leader."""
        world = self._world
        users = [user for user in self._users.all if self._knows_a_member(user)]
        waiting = {user.name for user in users}

        def on_commit(user: User, tries: int, operation: Commit) -> None:
            if operation.outcome == OK:
                read(user, _USER_ATTEMPTS)
            elif tries > 1:
                commit(user, tries - 1)
            else:
                raise Violation(f"a commit failed on a healed cluster: {user.last_error}")

        def on_read(user: User, tries: int, operation: Get) -> None:
            if operation.outcome == OK:
                waiting.discard(user.name)
            elif tries > 1:
                read(user, tries - 1)
            else:
                raise Violation(f"a read failed on a healed cluster: {user.last_error}")

        def commit(user: User, tries: int) -> None:
            user.commit(partial(on_commit, user, tries), unconditional=True)

        def read(user: User, tries: int) -> None:
            user.get(partial(on_read, user, tries), stale=False)

        for user in users:
            commit(user, _USER_ATTEMPTS)
        if not world.run_until(world.now + _USER_TIMEOUT_S, lambda: not waiting):
            raise Violation(f"{sorted(waiting)} got no response; {self._describe_nodes()}")

    def _knows_a_member(self, user: User) -> bool:
        """Whether the user knows the address of any current member."""
        leader = self._wait_for_leader()
        assert leader.raft is not None
        members = leader.raft.configuration().members
        if not {member.client_address for member in members} & set(user.addresses):
            self._world.cover("user whose nodes were all replaced")
            return False
        return True

    def _wait_for_leader(self) -> SimulatedNode:
        """Return the leader. A disk fault that was still scheduled may just have stopped it."""
        world = self._world
        world.run_until(world.now + _SETTLE_S, lambda: self._ready_leader() is not None)
        leader = self._ready_leader()
        if leader is None:
            raise Violation(f"the leader was lost: {self._describe_nodes()}")
        return leader

    def _ready_leader(self) -> SimulatedNode | None:
        nodes = self._world.nodes.values()
        leaders = [n for n in nodes if n.raft is not None and n.raft.is_ready()]
        return max(leaders, key=lambda n: n.raft.term() if n.raft else 0, default=None)

    def _has_converged(self) -> bool:
        leader = self._ready_leader()
        if leader is None or leader.raft is None:
            return False
        last_index = leader.raft.log.last_index
        if leader.machine.head.erasures:
            return False
        if (
            self._world.options.has("upgrades")
            and leader.raft.configuration().level != LATEST_LEVEL
        ):
            return False
        for member in leader.raft.configuration().members:
            node = self._world.node_of(member)
            raft = None if node is None else node.raft
            if (
                raft is None
                or raft.applied_index() != last_index
                or raft.log.last_index != last_index
            ):
                return False
        return not self._clients.open and not self._users.busy

    # -- Final checks

    def _check_final_state(self) -> None:
        leader = self._ready_leader()
        if leader is None or leader.raft is None:
            raise Violation("the leader was lost at the end")
        for member in leader.raft.configuration().members:
            node = self._world.node_of(member)
            if node is None:
                raise Violation(f"{member.name} is a member without a disk")
            self._check_equal(leader, node)
        with leader.machine.view() as view:
            check_chain(view)
            events = events_of(view)
            self._world.atomic_operations.check(view)
            self._bookings.check(view)
            if self._world.options.has("attributes") and not leader.machine.head.erasures:
                check_searches(view)
            self._webhooks.check(view)
        self._erasers.check(leader)
        restores.check(self._world, leader)
        self._world.count("event: committed")
        self._world.report.counts["event: committed"] = len(events)
        history = sorted(self._world.history, key=lambda operation: operation.called_at_ns)
        if self._world.options.has("holders"):
            LeaseChecker(self._world).check()
        others = "attributes", "holders", "bookings", "erasers", "retention", "uploads"
        if self._world.options.has(*others, "idempotency-keys"):
            history = [*commits_of_others(events), *history]
        validate(history)
        for problem in order.check(history, events):
            raise Violation(f"{problem}")

    def _check_equal(self, leader: SimulatedNode, node: SimulatedNode) -> None:
        if node.machine.head != leader.machine.head:
            raise Violation(
                f"{node.label} ends with {node.machine.head}, {leader.label} with "
                f"{leader.machine.head}"
            )
        leader_store, node_store = leader.machine.store, node.machine.store
        if isinstance(leader_store, MemoryStore) and isinstance(node_store, MemoryStore):
            tables = leader_store.rows.differs_in(node_store.rows)
            if tables:
                raise Violation(f"{node.name} and {leader.name} differ in {tables}")

    def _describe_nodes(self) -> str:
        return "; ".join(
            f"{node.label} {'rejected' if node.disk.is_rejected else 'down'}"
            if node.raft is None
            else f"{node.label} {node.raft.role().value} t{node.raft.term()} log "
            f"{node.raft.log.first_index}..{node.raft.log.last_index} commit "
            f"{node.raft.commit_index()} applied {node.raft.applied_index()} of "
            f"{sorted(node.raft.configuration().names)}"
            for node in self._world.nodes.values()
        )


def _remove(member: Member, request: object, raft: RaftNode) -> None:
    raft.change(Change.REMOVE, Member(member.name, "", "", ""), request)
