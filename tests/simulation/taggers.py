"""Clients that update attributes, and fork, remove and erase the agents that have them.

At the end, searches of the index must agree with the attribute records. `check_chain` verifies the
index rows, and all members must have the same ones.
"""

from __future__ import annotations

from random import Random

from statehouse_cluster.interfaces import Outcome
from statehouse_server.core import codec, system_records
from statehouse_server.core.attributes import AgentQuery, AttributesUpdate
from statehouse_server.core.model import Committed, Submission, Transaction
from statehouse_server.core.system_records import Erasure, Fork, Removal, SystemRecord
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE
from tests.simulation.world import World

_AGENTS = tuple(f"tagged/{number}" for number in range(5))
_PAIRS = tuple((name, value) for name in ("user", "status") for value in "xy")
_CLIENT_ID = b"tagger".ljust(16)
_FULL_RATE_S = 40.0
"""Longer runs act less often, because each erasure rewrites the log and costs CPU time."""
_EMPTY_COMMAND = codec.encode_submission(Submission(0, 0, b""))


class Taggers:
    """The workload "attributes"."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"taggers {world.options.seed}")
        self._sequence = 0

    def begin(self) -> None:
        if self._world.options.has("attributes"):
            self._act()

    def _act(self) -> None:
        world = self._world
        nodes = world.nodes.values()
        leader = next((node for node in nodes if node.raft and node.raft.is_ready()), None)
        if leader is not None and (leader.machine.head.erasures or not world.is_healed):
            head = leader.machine.head
            # A real leader advances an erasure with empty commands.
            command = _EMPTY_COMMAND if head.erasures else self._command(head.commit_ts)
            leader.requests.append(lambda raft: raft.propose_all([(command, self)]))
            leader.wake(world.now)
        slowdown = 1.0 if world.is_healed else max(1.0, world.options.faulty_s / _FULL_RATE_S)
        world.at(world.now + slowdown * self._random.uniform(0.02, 0.2), self._act)

    def _command(self, last: int) -> bytes:
        random = self._random
        self._sequence += 1
        records: list[SystemRecord] = [
            AttributesUpdate(set=(random.choice(_PAIRS),), add=(random.choice(_PAIRS),)),
            Fork(random.choice(_AGENTS), last),
            Removal(),
            Erasure(),
        ]
        (record,) = random.choices(records, (10, 6, 3, 1))
        operation = system_records.operation_of(NAMESPACE, random.choice(_AGENTS), record)
        transaction = Transaction(_CLIENT_ID, self._sequence, f"tag-{self._sequence}", (operation,))
        return codec.encode_submission(Submission(last, 0, codec.encode_transaction(transaction)))

    def on_outcome(self, _node: object, outcome: Outcome) -> None:
        if outcome.error is None and isinstance(outcome.result, Committed):
            self._world.count("tagger: done")


def check_searches(view: StateView) -> None:
    """Raise Violation unless each search finds exactly the agents that have its attribute."""
    for pair in _PAIRS:
        rows = view.find_agents(AgentQuery(NAMESPACE, [pair]))
        found = sorted(row.agent_id for row in rows if row is not None)
        expected = [name for name in _AGENTS if pair in view.attributes(NAMESPACE, name).pairs]
        if found != expected:
            raise Violation(f"a search for {pair} found {found}, expected {expected}")
