"""Clients that write secrets, erase them and remove their agents. No secret may remain.

Each secret is also the reason of its commit.
They also grant and revoke a role, so that all nodes must agree on permissions.
"""

from __future__ import annotations

from random import Random

from statehouse_cluster.interfaces import Outcome
from statehouse_server.core import codec, notes, system_records
from statehouse_server.core.access import User
from statehouse_server.core.apply.retention.watermarks import TRIM
from statehouse_server.core.codec import Head
from statehouse_server.core.keys import Table
from statehouse_server.core.model import (
    Committed,
    Kind,
    Metadata,
    Operation,
    Submission,
    Transaction,
)
from statehouse_server.core.system_records import Erasure, Removal, Rule

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE
from tests.simulation.node import SimulatedNode
from tests.simulation.world import World

_CLIENTS = 2
_FULL_RATE_S = 40.0
"""Longer runs erase less often, because each erasure rewrites the log and costs CPU time."""
_EMPTY_COMMAND = codec.encode_submission(Submission(0, 0, b""))


class Erasers:
    """All erasing clients."""

    def __init__(self, world: World) -> None:
        count = _CLIENTS if world.options.has("erasers", "retention") else 0
        self._world = world
        self._clients = [_Eraser(world, number) for number in range(count)]

    def begin(self) -> None:
        for client in self._clients:
            client.schedule()

    def check(self, leader: SimulatedNode) -> None:
        """Raise Violation if a record or a note still contains an erased value."""
        if leader.machine.head.trimmed:
            self._world.count("history trimmed")
        erased = {secret for client in self._clients for secret in client.erased}
        if not erased:
            return
        with leader.machine.view() as view:
            for key, row in view._rows.forward(notes.TABLE, notes.PREFIX, notes.PREFIX):
                if notes.joined(Metadata(), row).reason.encode() in erased:
                    raise Violation(f"the note {key!r} contains an erased value")
            for key, row in view._rows.forward(Table.RECORDS, b"", b""):
                if codec.record_value(row) in erased:
                    raise Violation(f"the record {key!r} contains an erased value")


class _Eraser:
    def __init__(self, world: World, number: int) -> None:
        self.erased: set[bytes] = set()
        self._world = world
        # Changing this string would change the run that each seed produces.
        self._random = Random(f"forgetter {world.options.seed} {number}")
        self._agent = f"f{number}"
        self._client_id = b"forget%010d" % number
        self._sequence = 0
        self._commit_ts_by_secret: dict[bytes, int] = {}
        """The commit_ts at which each secret was written."""

    def schedule(self) -> None:
        world = self._world
        slowdown = 1.0 if world.is_healed else max(1.0, world.options.faulty_s / _FULL_RATE_S)
        world.at(world.now + slowdown * self._random.uniform(0.05, 0.4), self._act)

    def _act(self) -> None:
        nodes = self._world.nodes.values()
        leaders = [node for node in nodes if node.raft is not None and node.raft.is_ready()]
        head = leaders[0].machine.head if leaders else Head()
        if head.erasures:
            # Advance the erasure with an empty command, as a real leader does.
            self._propose(leaders[0], _EMPTY_COMMAND, None)
        elif head.rules and not self._world.is_healed and self._random.random() < 0.5:
            self._propose(leaders[0], TRIM, None)
        elif leaders and not self._world.is_healed:
            self._submit(leaders[0])
        self.schedule()

    def _submit(self, leader: SimulatedNode) -> None:
        self._sequence += 1
        kind = self._random.choices(("write", "erase", "remove"), (8, 2, 1))[0]
        if self._world.options.has("retention") and self._sequence % 10 == 1:
            kind = "rule"
        elif self._sequence % 10 == 2:
            kind = "user"
        secret = b'"%s %d"' % (self._agent.encode(), self._sequence)
        if kind == "write":
            key = f"k{self._random.randrange(5)}"
            operation = Operation(NAMESPACE, self._agent, key, Kind.JSON.value, secret)
        else:
            # Alternately grant and revoke the admin role.
            user = User(self._agent, ("admin",) if self._sequence % 20 == 2 else ())
            rule = Rule("f", versions=1)
            record = {"remove": Removal(), "erase": Erasure(), "rule": rule, "user": user}[kind]
            operation = system_records.operation_of(NAMESPACE, self._agent, record)
        transaction = Transaction(
            self._client_id,
            self._sequence,
            f"{self._agent}-{self._sequence}",
            (operation,),
            metadata=Metadata(reason=secret.decode()),
        )
        command = codec.encode_submission(
            Submission(self._world.checker.max_seen_ts, 0, codec.encode_transaction(transaction))
        )
        self._propose(leader, command, _Waiter(self, kind, secret))

    def _propose(self, leader: SimulatedNode, command: bytes, waiter: _Waiter | None) -> None:
        leader.requests.append(lambda raft: raft.propose_all([(command, waiter or self)]))
        leader.wake(self._world.now)

    def on_outcome(self, _node: object, _outcome: Outcome) -> None:
        """Ignore the outcome of an empty command."""

    def record_commit(self, kind: str, secret: bytes, commit_ts: int) -> None:
        """Record a successful commit. Responses may arrive out of order."""
        if kind == "write":
            self._commit_ts_by_secret[secret] = commit_ts
        elif kind == "erase":
            self.erased |= {
                value
                for value, written_ts in self._commit_ts_by_secret.items()
                if written_ts < commit_ts
            }


class _Waiter:
    def __init__(self, client: _Eraser, kind: str, secret: bytes) -> None:
        self._client = client
        self._kind = kind
        self._secret = secret

    def on_outcome(self, _node: object, outcome: Outcome) -> None:
        if outcome.error is not None:
            return
        result = outcome.result
        status = "done" if isinstance(result, Committed) else "rejected"
        self._client._world.count(f"eraser {self._kind}: {status}")
        if isinstance(result, Committed):
            self._client.record_commit(self._kind, self._secret, result.commit_ts)
