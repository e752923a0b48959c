"""Clients that deliver the same payments repeatedly, each time under a new op id.

Only the idempotency key keeps a payment from being counted twice across failovers and snapshots.
"""

import json
from collections import Counter
from random import Random

from statehouse_cluster.interfaces import Outcome
from statehouse_server.core import codec
from statehouse_server.core.apply.idempotency import key_digest
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import (
    Action,
    Committed,
    IdempotencyKey,
    Kind,
    Operation,
    Rejected,
    Submission,
    Transaction,
)
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE
from tests.simulation.world import World

_AGENT = "payments"
_USERS = ("ada", "bob")
"""They use the same keys."""


class Webhooks:
    """All deliveries, and their results."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"webhooks {world.options.seed}")
        self._deliveries = 0
        self._commits: dict[str, set[int]] = {}
        """By payment, the commit_ts in each answer."""
        self._firsts: Counter[str] = Counter()
        """By payment, the answers that were not marked as duplicates."""

    def begin(self) -> None:
        if self._world.options.has("idempotency-keys"):
            self._schedule()

    def check(self, view: StateView) -> None:
        """Raise Violation if a payment was counted twice, or an answer was wrong."""
        records = {row.key: row for row in view.scan(NAMESPACE, _AGENT) if row is not None}
        for payment, record in records.items():
            if json.loads(record.value) != 1:
                raise Violation(f"payment {payment} was counted {record.value.decode()} times")
        for payment, commits in self._commits.items():
            expected = {records[payment].commit_ts} if payment in records else set()
            if commits != expected or self._firsts[payment] > 1:
                raise Violation(
                    f"payment {payment} committed at {expected}, but was answered with {commits},"
                    f" {self._firsts[payment]} times as new"
                )

    def record(self, payment: str, result: object) -> None:
        """Record the answer to a delivery."""
        if isinstance(result, Committed):
            self._world.count(f"payment: {'duplicate' if result.is_duplicate else 'done'}")
            self._commits.setdefault(payment, set()).add(result.commit_ts)
            self._firsts[payment] += not result.is_duplicate
        elif not (isinstance(result, Rejected) and result.reason == Reason.OP_ID_EXPIRED):
            raise Violation(f"payment {payment} was answered with {result}")

    def _schedule(self) -> None:
        self._world.at(self._world.now + self._random.uniform(0.02, 0.3), self._deliver)

    def _deliver(self) -> None:
        world, random = self._world, self._random
        if world.is_healed:
            return
        self._schedule()
        leaders = [node for node in world.nodes.values() if node.raft and node.raft.is_ready()]
        if not leaders:
            return
        user, key = random.choice(_USERS), str(int(world.now - random.expovariate(0.5)))
        payment = f"{user}/{key}"
        self._deliveries += 1
        add = Operation(NAMESPACE, _AGENT, payment, Kind.JSON.value, b"1", Action.ADD.value)
        transaction = Transaction(
            b"webhook%09d" % self._deliveries, 1, f"webhook-{self._deliveries}", (add,)
        )
        submission = Submission(
            world.checker.max_seen_ts,
            0,
            codec.encode_transaction(transaction),
            user,
            idempotency_key=IdempotencyKey(key_digest(NAMESPACE, key)),
        )
        proposal = codec.encode_submission(submission), _Waiter(self, payment)
        leader = random.choice(leaders)
        leader.requests.append(lambda raft: raft.propose_all([proposal]))
        leader.wake(world.now)


class _Waiter:
    def __init__(self, webhooks: Webhooks, payment: str) -> None:
        self._webhooks = webhooks
        self._payment = payment

    def on_outcome(self, _node: object, outcome: Outcome) -> None:
        if outcome.error is None:
            self._webhooks.record(self._payment, outcome.result)
