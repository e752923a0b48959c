"""Holders of leases and claims who stand still, and values with a ttl, on clocks that jump.

Each holder takes a lease, renews it, and writes what requires it; now and then it is paused past
its end and then goes on as if nothing had happened. Leaders end what is over as the product's do.
At the end the log is applied once more, an entry at a time, and each write and each end in it is
judged by what the log itself and the true time say.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from statehouse_server.core import codec, system_records
from statehouse_server.core.keys import Table
from statehouse_server.core.model import (
    Action,
    Committed,
    Expectation,
    Kind,
    Operation,
    Precondition,
    Submission,
    Transaction,
)
from statehouse_server.core.system_records import Lease
from statehouse_server.node.expiry import LeaseClock, clock_fault, expired

from tests.oracle.memory_store import MemoryStore
from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE

if TYPE_CHECKING:
    from statehouse_cluster.interfaces import Outcome
    from statehouse_cluster.raft.node import RaftNode
    from statehouse_server.core.apply.timers import LeaseRow
    from statehouse_server.core.model import EventBody

    from tests.simulation.node import SimulatedNode
    from tests.simulation.world import World

TTL_US = 2_000_000
_LOOK_S = 0.3
_HOLDERS = 4
_AGENTS = ("held", "claimed")
_LEASES = {"held": "lock", "claimed": ""}


class Holders:
    """All holders of one cluster."""

    def __init__(self, world: World) -> None:
        count = _HOLDERS if world.options.holders else 0
        self.all = [Holder(world, number) for number in range(count)]

    def begin(self) -> None:
        for holder in self.all:
            holder.rest()


class Holder:
    """One program; it believes in its lease until it is told otherwise."""

    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._random = Random(f"holder {world.options.seed} {number}")
        self._agent = _AGENTS[number % 2]
        self._client_id = b"holder%010d" % number
        self._name = f"h{number}"
        self._sequence = 0
        self._token = 0
        self._asked_for = ""

    def rest(self) -> None:
        """Goes on soon, or so late that its lease is long over."""
        pause_s = self._random.choice((0.1, 0.5, 0.5, 3.0 * TTL_US / 1e6))
        self._world.at(self._world.now + pause_s * self._random.random(), self._act)

    def _act(self) -> None:
        if self._world.is_healed:
            return
        leading = [node for node in self._world.nodes.values() if _leads(node)]
        if leading:
            self._ask(self._random.choice(leading))
        self.rest()

    def _ask(self, node: SimulatedNode) -> None:
        lease = system_records.LEASE + _LEASES[self._agent]
        if not self._token:
            self._asked_for = "take"
            mark = Lease(_LEASES[self._agent], self._name, TTL_US)
            self._propose(node, system_records.operation_of(NAMESPACE, self._agent, mark))
        elif self._random.random() < 0.5:
            self._asked_for = "renew"
            token, renew = str(self._token).encode(), Action.RENEW.value
            operation = Operation(NAMESPACE, self._agent, lease, Kind.JSON.value, token, renew)
            self._propose(node, operation)
        else:
            self._asked_for = "write"
            key = f"k{self._random.randrange(3)}"
            ttl_us = self._random.choice((0, TTL_US, 2 * TTL_US))
            operation = Operation(NAMESPACE, self._agent, key, Kind.JSON.value, b"1", 0, ttl_us)
            held = Expectation.HELD.value
            self._propose(
                node, operation, Precondition(NAMESPACE, self._agent, lease, held, self._token)
            )

    def _propose(self, node: SimulatedNode, operation: Operation, *asked: Precondition) -> None:
        self._sequence += 1
        transaction = Transaction(
            self._client_id, self._sequence, f"{self._name}-{self._sequence}", (operation,), asked
        )
        command = codec.encode_submission(
            Submission(self._world.checker.frontier, 0, codec.encode_transaction(transaction))
        )
        node.requests.append(lambda engine: engine.propose_all([(command, self)]))
        node.wake(self._world.now)

    def ended(self, node: SimulatedNode, outcome: Outcome) -> None:
        """A late answer is taken for that to the last question: a holder may be that wrong."""
        answer = outcome.result
        if outcome.error is not None:
            return
        self._world.count(
            f"holder's {self._asked_for}: {'done' if isinstance(answer, Committed) else 'refused'}"
        )
        if not isinstance(answer, Committed):
            self._token = 0
        elif self._asked_for == "take":
            self._token = answer.commit_ts


def _leads(node: SimulatedNode) -> bool:
    return node.engine is not None and node.engine.is_ready()


class SimulatedEndings:
    """As `statehouse_server.node.expiry.Endings`, in the rounds of a simulated node."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self._leases: LeaseClock | None = None
        self._known: dict[bytes, LeaseRow] = {}
        self._look_at = 0.0

    def look(self, engine: RaftNode, now: float) -> None:
        """Proposes the end of what is over, now and then."""
        if not engine.is_ready():
            self._leases = None
            return
        if now < self._look_at:
            return
        self._look_at = now + _LOOK_S
        if self._leases is None:
            self._leases, self._known = LeaseClock(), {}
        with self._node.machine.view() as view:
            for key, lease in view.timers.leases():
                if self._known.get(key) != lease:
                    self._known[key] = lease
                    self._leases.renew(key, lease, now)
            endings = self._leases.ended(view, now)
            values = expired(view, self._node.now_us())
        voters = sorted(engine.configuration().names)
        if values and not clock_fault(engine.name, voters, engine.clocks_ahead_s()):
            endings += values
        if endings:
            command = codec.encode_submission(Submission(0, 0, b"", endings=tuple(endings)))
            engine.propose_all([(command, self)])

    def ended(self, node: SimulatedNode, outcome: Outcome) -> None:
        """Nobody waits for the answer."""


class Judge:
    """Applies the log of a run once more, and judges it by its own small books."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._store = MemoryStore()
        self._held: dict[tuple[str, str], int] = {}
        """(agent, lease) -> the commit_ts that began it."""
        self._renewed_s: dict[tuple[str, str], float] = {}
        """When a node first knew of the last renewal, by the true time."""
        self._due_us: dict[tuple[str, str], int] = {}

    def judge(self) -> None:
        """Raises Violation for a write without its lease, and for an end before its time."""
        checker = self._world.checker
        for index, payload in checker.entries():
            group, now_s = codec.decode_group(payload), checker.applied_at[index]
            before = self._store.head.commit_ts
            self._store.index = index - 1
            (answers,) = self._store.apply(group)
            for encoded, answer in zip(group.submissions, answers, strict=True):
                self._note_renewal(codec.decode_submission(encoded), answer, now_s)
            for commit_ts in range(before + 1, self._store.head.commit_ts + 1):
                row = self._store.rows.get(Table.EVENTS, commit_ts.to_bytes(8, "big"))
                self._event(codec.decode_event(row), now_s)

    def _note_renewal(self, submission: Submission, answer: object, now_s: float) -> None:
        if not submission.transaction or not isinstance(answer, Committed):
            return
        for operation in codec.decode_transaction(submission.transaction).operations:
            if operation.action == Action.RENEW:
                self._renewed_s[operation.agent_id, operation.key] = now_s

    def _event(self, event: EventBody, now_s: float) -> None:
        ended = {action.place for action in event.actions if action.action == Action.EXPIRE}
        ttls_us = {action.place: action.ttl_us for action in event.actions}
        proven = set()
        for asked in event.preconditions:
            if asked.expectation == Expectation.HELD:
                if self._held.get((asked.agent_id, asked.key)) != asked.number:
                    raise Violation(f"{event.txn_id} was written without the lease it requires")
                proven.add((asked.agent_id, asked.key))
        for place, row in enumerate(event.operations):
            name = row.agent_id, row.key
            if row.key.startswith(system_records.LEASE):
                self._lease(name, event, place in ended, row.kind, now_s)
                continue
            if place in ended:
                if self._due_us.pop(name, 2**63) > event.committed_at_us:
                    raise Violation(f"{name} expired before its time")
                self._world.mark("value expired")
                continue
            claim = row.agent_id, system_records.LEASE
            if claim in self._held and claim not in proven:
                raise Violation(f"{event.txn_id} writes to an agent that another one has claimed")
            self._due_us.pop(name, None)
            if ttls_us.get(place):
                self._due_us[name] = event.committed_at_us + ttls_us[place]

    def _lease(
        self, name: tuple[str, str], event: EventBody, ended: bool, kind: int, now_s: float
    ) -> None:
        if kind != Kind.TOMBSTONE:
            if name in self._held:
                raise Violation(f"{event.txn_id} takes {name}, which somebody holds")
            self._held[name], self._renewed_s[name] = event.commit_ts, now_s
            return
        del self._held[name]
        if ended:
            self._world.mark("lease ended by a leader")
            if now_s < self._renewed_s[name] + TTL_US / 1e6:
                raise Violation(
                    f"{name} was ended {now_s - self._renewed_s[name]:.3f} s after it was renewed"
                )
