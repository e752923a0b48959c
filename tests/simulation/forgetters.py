"""Programs that write secrets, have them erased, and remove their agents: nothing may be left.

They also make and unmake users, so that all nodes must agree on who may do what.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import TRIM
from statehouse_server.core.codec import Head
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed, Kind, Operation, Submission, Transaction
from statehouse_server.core.system_records import Erasure, Removal, Rule
from statehouse_server.core.system_records.access import User

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE

if TYPE_CHECKING:
    from statehouse_cluster.interfaces import Outcome

    from tests.simulation.node import SimulatedNode
    from tests.simulation.world import World

_PROGRAMS = 2
_NOTHING = codec.encode_submission(Submission(0, 0, b""))


class Forgetters:
    """All programs that forget, and the secrets that must be gone."""

    def __init__(self, world: World) -> None:
        count = _PROGRAMS if world.options.forgetters else 0
        self._world = world
        self._programs = [_Forgetter(world, number) for number in range(count)]

    def begin(self) -> None:
        for program in self._programs:
            program.rest()

    def judge(self, leader: SimulatedNode) -> None:
        """Raises Violation if a record holds a value that was erased."""
        if leader.machine.head.trimmed:
            self._world.count("history trimmed")
        erased = {secret for program in self._programs for secret in program.erased}
        if not erased:
            return
        with leader.machine.view() as view:
            for key, row in view._rows.forward(Table.RECORDS, b"", b""):
                if codec.record_value(row) in erased:
                    raise Violation(f"the record {key!r} holds an erased value")


class _Forgetter:
    def __init__(self, world: World, number: int) -> None:
        self.erased: set[bytes] = set()
        self._world = world
        self._random = Random(f"forgetter {world.options.seed} {number}")
        self._agent = f"f{number}"
        self._client_id = b"forget%010d" % number
        self._sequence = 0
        self._written: dict[bytes, int] = {}
        """Each secret with the commit_ts that wrote it."""

    def rest(self) -> None:
        self._world.at(self._world.now + self._random.uniform(0.05, 0.4), self._act)

    def _act(self) -> None:
        nodes = self._world.nodes.values()
        leading = [node for node in nodes if node.engine is not None and node.engine.is_ready()]
        head = leading[0].machine.head if leading else Head()
        if head.erasures:
            # As a node does that leads.
            self._propose(leading[0], _NOTHING, None)
        elif head.rules and not self._world.is_healed and self._random.random() < 0.5:
            self._propose(leading[0], TRIM, None)
        elif leading and not self._world.is_healed:
            self._ask(leading[0])
        self.rest()

    def _ask(self, leader: SimulatedNode) -> None:
        self._sequence += 1
        what = self._random.choices(("write", "erase", "remove"), (8, 2, 1))[0]
        if self._world.options.trimmers and self._sequence % 10 == 1:
            what = "rule"
        elif self._sequence % 10 == 2:
            what = "user"
        secret = b'"%s %d"' % (self._agent.encode(), self._sequence)
        if what == "write":
            key = f"k{self._random.randrange(5)}"
            operation = Operation(NAMESPACE, self._agent, key, Kind.JSON.value, secret)
        else:
            # They make an admin, and take away what they may of it, over and over.
            user = User(self._agent, ("admin",) if self._sequence % 20 == 2 else ())
            rule = Rule("f", versions=1)
            mark = {"remove": Removal(), "erase": Erasure(), "rule": rule, "user": user}[what]
            operation = system_records.operation_of(NAMESPACE, self._agent, mark)
        transaction = Transaction(
            self._client_id, self._sequence, f"{self._agent}-{self._sequence}", (operation,)
        )
        command = codec.encode_submission(
            Submission(self._world.checker.frontier, 0, codec.encode_transaction(transaction))
        )
        self._propose(leader, command, _Ticket(self, what, secret))

    def _propose(self, leader: SimulatedNode, command: bytes, ticket: _Ticket | None) -> None:
        leader.requests.append(lambda engine: engine.propose_all([(command, ticket or self)]))
        leader.wake(self._world.now)

    def ended(self, _node: object, _outcome: Outcome) -> None:
        """Nobody waits for the answer to a command without effect."""

    def note(self, what: str, secret: bytes, commit_ts: int) -> None:
        """Notes what a commit came to; answers may come in another order."""
        if what == "write":
            self._written[secret] = commit_ts
        elif what == "erase":
            self.erased |= {one for one, written in self._written.items() if written < commit_ts}


class _Ticket:
    def __init__(self, program: _Forgetter, what: str, secret: bytes) -> None:
        self._program = program
        self._what = what
        self._secret = secret

    def ended(self, _node: object, outcome: Outcome) -> None:
        if outcome.error is not None:
            return
        answer = outcome.result
        done = "done" if isinstance(answer, Committed) else "refused"
        self._program._world.count(f"forgetter's {self._what}: {done}")
        if isinstance(answer, Committed):
            self._program.note(self._what, self._secret, answer.commit_ts)
