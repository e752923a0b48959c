"""Users of the SDK: its real session, commits, retries and endpoints, on the simulated cluster.

The SDK's calls are coroutines over a transport; this one is a simulated network in virtual time:
a call travels to the node at that address, or fails as gRPC would make it fail. Each user does one
thing at a time, as tests/checkers demand, and records what it did and how that ended.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest import mock

from statehouse._calls.commit import PendingCommit
from statehouse._session import ids, session
from statehouse._transport import status_codes
from statehouse._transport.failure import FailedAttempt
from statehouse.config import ClientConfig
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state
from statehouse_server.rpc.services.state import submission

from statehouse import errors
from tests.checkers.history import FAILED, OK, Commit, Get, Precondition, Row, Scan, Write
from tests.simulation.checker import Violation
from tests.simulation.history_rows import AGENT, KEYS, NAMESPACE
from tests.simulation.sdk_wire import Call, Next, Pause, SimulatedWire, Stream
from tests.simulation.service import serve

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator

    from tests.simulation.node import SimulatedNode
    from tests.simulation.world import World

_TRIES = 3
"""So often a user calls commit() again on a transaction whose outcome it does not know."""


class Users:
    """All users of one cluster."""

    def __init__(self, world: World) -> None:
        names = [f"n{number}" for number in range(1, world.options.nodes + 1)]
        self.all = [
            User(world, f"u{number}", world.random.sample(names, len(names)))
            for number in range(1, world.options.users + 1)
        ]

    def begin(self) -> None:
        for user in self.all:
            user.begin()

    def node_ended(self, node: SimulatedNode) -> None:
        for user in self.all:
            user.node_ended(node)

    @property
    def busy(self) -> list[str]:
        return [user.name for user in self.all if user.is_busy]


@contextmanager
def virtual_sdk(world: World) -> Iterator[None]:
    """The SDK's clock is the world's, and so is its chance."""
    clock = SimpleNamespace(monotonic=lambda: world.now)
    secrets = SimpleNamespace(token_bytes=world.random.randbytes)
    with mock.patch.object(session, "time", clock), mock.patch.object(ids, "secrets", secrets):
        yield


class User:
    """One user, with a session of its own."""

    def __init__(self, world: World, name: str, known: list[str]) -> None:
        self.name = name
        self._world = world
        given = tuple(f"{node}:2" for node in known[: world.random.randint(1, len(known))])
        timeout_s = world.random.choice((2.0, 5.0, 15.0))
        self._session = session.Session(
            ClientConfig(endpoints=given, timeout_s=timeout_s), SimulatedWire()
        )
        self._session._random = Random(f"{world.options.seed} {name}")
        self.last_words = ""
        """The error it met last."""
        self._seen: dict[str, Row] = {}
        self._count = 0
        self._call = 0
        """The number of the call under way; answers to earlier ones come too late."""
        self._server: tuple[SimulatedNode, str] | None = None
        self._plan: Coroutine[Any, Any, Any] | None = None
        self._then: Callable[[Any], None] = lambda result: None

    @property
    def is_busy(self) -> bool:
        return self._plan is not None

    @property
    def addresses(self) -> tuple[str, ...]:
        """All nodes it knows."""
        return self._session.addresses()

    # -- What it does

    def begin(self) -> None:
        self._later(self._next)

    def _later(self, action: Callable[[], None]) -> None:
        world = self._world
        world.at(world.now + world.random.expovariate(world.options.user_rate), action)

    def _next(self) -> None:
        if self._world.is_healed:
            return
        what = self._world.random.choices((self.commit, self.get, self._scan), (60, 35, 5))[0]
        what(lambda operation: self._later(self._next))

    def commit(self, then: Callable[[Commit], None], *, free: bool = False) -> None:
        """A transaction of some keys; its preconditions are what the user has seen of others."""
        random = self._world.random
        keys = [random.choice(KEYS) for _ in range(random.randint(1, self._operations_max))]
        self._count += 1
        txn_id = f"{self.name}-{self._count}"
        operation = Commit(
            client=self.name,
            called_at_ns=self._world.now_ns,
            txn_id=txn_id,
            writes=tuple(Write(key, self._value(txn_id, n)) for n, key in enumerate(keys)),
            preconditions=() if free else self._preconditions(keys[0]),
        )
        self._world.history.append(operation)
        request = _request(operation)
        if self._world.options.tallies and not free:
            self._world.tallies.add_to(request, random)
        # A message is the sum of its parts: the SDK adds the op id.
        pending = PendingCommit(self._session, [request.SerializeToString()])
        self._send(pending, operation, _TRIES, then)

    def get(self, then: Callable[[Get], None], *, stale: bool | None = None) -> None:
        """One key, two keys, or one as some node last knew it."""
        random = self._world.random
        keys = tuple(random.sample(KEYS, random.choice((1, 1, 2))))
        stale = random.random() < 0.2 if stale is None else stale
        operation = Get(client=self.name, called_at_ns=self._world.now_ns, keys=keys, stale=stale)
        consistency = common.CONSISTENCY_STALE if stale else common.CONSISTENCY_LINEARIZABLE
        if len(keys) == 1:
            name = "Get"
            request = state.GetRequest(namespace=NAMESPACE, agent_id=AGENT, key=keys[0])
        else:
            name = "GetMany"
            request = state.GetManyRequest(namespace=NAMESPACE, agent_id=AGENT, keys=keys)
        request.consistency = consistency
        plan = self._session.unary(name, request, stale=stale)
        self._carry_out(plan, partial(self._got, operation, then))

    def _scan(self, then: Callable[[Scan], None]) -> None:
        """All keys, in a stream of several messages."""
        operation = Scan(client=self.name, called_at_ns=self._world.now_ns, prefix="")
        request = state.ScanRequest(namespace=NAMESPACE, agent_id=AGENT)
        self._carry_out(self._session.collect(request), partial(self._scanned, operation, then))

    @property
    def _operations_max(self) -> int:
        return self._world.options.transaction_operations_max

    def _value(self, txn_id: str, number: int) -> str | None:
        random = self._world.random
        if random.random() < 0.1:
            return None
        filled = random.randint(8, self._world.options.payload_bytes)
        return f'"{txn_id}.{number}'.ljust(filled, ".") + '"'

    def _preconditions(self, key: str) -> tuple[Precondition, ...]:
        random = self._world.random
        row = self._seen.get(key)
        if row is None or random.random() < 0.5:
            return ()
        kind = random.choice(("version", "unchanged_since", "absent"))
        if kind == "version":
            return (Precondition(key, "version", row.version),)
        if kind == "absent":
            return (Precondition(key, "absent"),) if row.value is None else ()
        return (Precondition(key, "unchanged_since", row.commit_ts or 0),)

    # -- How that ends

    def _send(
        self,
        pending: PendingCommit,
        operation: Commit,
        tries: int,
        then: Callable[[Commit], None],
    ) -> None:
        def ended(result: Any) -> None:
            if isinstance(result, errors.OutcomeUnknownError) and tries > 1:
                self._world.mark("commit sent again, to learn its outcome")
                self._send(pending, operation, tries - 1, then)
            else:
                pending.finish()
                self._committed(operation, result)
                then(operation)

        self._carry_out(pending.send(), ended)

    def _committed(self, operation: Commit, result: Any) -> None:
        word = "done"
        if isinstance(result, errors.OutcomeUnknownError):
            word = "unknown"
        elif isinstance(result, errors.ConflictError):
            word, operation.outcome, operation.conflict = "conflict", FAILED, True
        elif isinstance(result, errors.NotAnIntegerError):
            word, operation.outcome = "no number", FAILED
            self._world.tallies.refused(operation.txn_id)
        elif isinstance(result, errors.TransactionError):
            self._must_be_excusable(result)
            word, operation.outcome = "given up", FAILED
        elif isinstance(result, Exception):
            raise Violation(f"{self.name} gets {result!r} of a commit")
        else:
            operation.outcome, operation.commit_ts = OK, result.commit_ts
            operation.versions = tuple(result.versions[: len(operation.writes)])
            self._world.tallies.answered(operation.txn_id, result)
            self._world.checker.acknowledged(result.commit_ts)
        if word != "unknown":
            operation.returned_at_ns = self._world.now_ns
        if isinstance(result, Exception):
            self.last_words = str(result)
        self._noted("commit", word, operation.txn_id)

    def _must_be_excusable(self, error: errors.TransactionError) -> None:
        """Nothing a user does here is wrong; only the state of the cluster can be in its way."""
        cause = error.cause if isinstance(error, errors.TransactionAbortedError) else None
        if not isinstance(cause, errors.UnavailableError):
            raise Violation(f"{self.name} gets {error!r}, because of {cause!r}")

    def _got(self, operation: Get, then: Callable[[Get], None], result: Any) -> None:
        word = "given up"
        if not isinstance(result, Exception):
            word = "done"
            records = [result.record] if len(operation.keys) == 1 else result.records
            operation.rows = tuple(map(_row, records))
            operation.served_at = result.served_at
            operation.outcome, operation.returned_at_ns = OK, self._world.now_ns
            self._seen.update((row.key, row) for row in operation.rows)
            self._world.checker.acknowledged(result.served_at)
            self._world.history.append(operation)
        elif not isinstance(result, errors.UnavailableError):
            raise Violation(f"{self.name} gets {result!r} of a read")
        else:
            self.last_words = str(result)
        self._noted("stale get" if operation.stale else "get", word, operation.served_at)
        then(operation)

    def _scanned(self, operation: Scan, then: Callable[[Scan], None], result: Any) -> None:
        word = "given up"
        if not isinstance(result, Exception):
            word = "done"
            operation.rows = tuple(_row(record) for message in result for record in message.records)
            operation.served_at = result[0].served_at
            operation.outcome, operation.returned_at_ns = OK, self._world.now_ns
            self._world.checker.acknowledged(operation.served_at)
            self._world.history.append(operation)
        elif not isinstance(result, errors.UnavailableError):
            raise Violation(f"{self.name} gets {result!r} of a scan")
        self._noted("scan", word, operation.served_at)
        then(operation)

    def _noted(self, what: str, word: str, *more: object) -> None:
        self._world.count(f"user's {what}: {word}")
        self._world.trace(self.name, what, word, *more)

    # -- How its calls travel

    def _carry_out(self, plan: Coroutine[Any, Any, Any], then: Callable[[Any], None]) -> None:
        self._plan, self._then = plan, then
        self._step(partial(plan.send, None))

    def _step(self, advance: Callable[[], Any]) -> None:
        """Lets the plan decide what to do next, until it is at its end."""
        self._call += 1
        self._server = None
        try:
            step = advance()
        except StopIteration as end:
            self._end(end.value)
        except errors.StatehouseError as error:
            self._end(error)
        else:
            if isinstance(step, Pause):
                self._resume_later(step.wait_s, None)
            elif isinstance(step, Next):
                self._server = step.stream.source
                self._resume_later(self._delay_s(), step.stream.take())
            else:
                self._travel(step)

    def _end(self, result: Any) -> None:
        self._plan, then = None, self._then
        then(result)

    def _resume(self, call: int, answer: Any) -> None:
        if call != self._call or self._plan is None:
            return
        if isinstance(answer, FailedAttempt):
            self._note_failure(answer)
            self._step(partial(self._plan.throw, answer))
        else:
            self._step(partial(self._plan.send, answer))

    def _resume_later(self, after_s: float, answer: Any) -> None:
        call = self._call
        self._world.at(self._world.now + after_s, lambda: self._resume(call, answer))

    def _travel(self, step: Call) -> None:
        world, call = self._world, self._call
        name = step.address.split(":")[0]
        node = world.nodes[name]
        request = step.request
        if step.name == "Commit":
            # Users write nothing that needs a later feature level, so no backend is asked.
            request = submission(state.CommitRequest.FromString(request), backend=None)
        self._resume_later(step.limit_s, status_codes.timed_out(step.address))
        if name in world.network.hidden:
            return

        def arrive() -> None:
            if call != self._call:
                return
            if node.engine is None:
                self._resume_later(self._delay_s(), status_codes.not_connected(step.address))
                return
            self._server = node, step.address
            node.requests.append(
                lambda engine: serve(node, engine, step.name, request, step.address, reply)
            )
            node.wake(world.now)

        def reply(answer: Any) -> None:
            if isinstance(answer, list):
                answer = Stream(answer, (node, step.address))
            if name not in world.network.hidden:
                at = world.now + node.lag_s + self._delay_s()
                world.at(at, lambda: self._resume(call, answer))

        world.at(world.now + self._delay_s(), arrive)

    def node_ended(self, node: SimulatedNode) -> None:
        """Its connection breaks; or, when its machine is gone, nothing is heard any more."""
        if (
            self._server is not None
            and self._server[0] is node
            and self._world.random.random() < 0.7
        ):
            self._resume_later(self._delay_s(), status_codes.stream_ended(self._server[1]))

    def _delay_s(self) -> float:
        return self._world.random.uniform(0.0002, 0.003)

    def _note_failure(self, failure: FailedAttempt) -> None:
        if failure.leader_address:
            self._world.mark("user sent to the leader")
        if failure.timed_out:
            self._world.mark("user kept waiting in vain")
        if failure.needs_new_op_id:
            self._world.mark("user forgotten by the cluster")


def _request(commit: Commit) -> state.CommitRequest:
    names = {"namespace": NAMESPACE, "agent_id": AGENT}
    request = state.CommitRequest(txn_id=commit.txn_id)
    for write in commit.writes:
        operation = request.operations.add(key=write.key, **names)
        if write.value is not None:
            operation.value.json = write.value.encode()
    for wanted in commit.preconditions:
        precondition = request.preconditions.add(key=wanted.key, **names)
        number = True if wanted.expectation == "absent" else wanted.number
        setattr(precondition, wanted.expectation, number)
    return request


def _row(record: state.Record) -> Row:
    value = record.value.json.decode() if record.exists else None
    return Row(record.key, record.version, value, record.commit_ts)
