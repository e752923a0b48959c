"""SDK users: the real session, commit, retry and endpoint code, run against the simulated cluster.

SDK calls are coroutines over a transport. This transport uses virtual time: a call reaches the node
at its address, or fails as it would with gRPC. Each user makes one call at a time, as
tests/checkers requires, and records it and its outcome.
"""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

from statehouse._client.calls.transactions.commit import PendingCommit
from statehouse._client.session import ids, session
from statehouse._client.transport import routes, status_codes
from statehouse._client.transport.failure import FailedAttempt
from statehouse.config import ClientConfig
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state
from statehouse_server.core.codec import Head
from statehouse_server.rpc.services.state import submission

from statehouse import errors
from tests.checkers.history import FAILED, OK, Commit, Get, Precondition, Row, Scan, Write
from tests.fakes.scripted_session import MODULES_WITH_CLOCK
from tests.simulation.checker import Violation
from tests.simulation.history_rows import AGENT, KEYS, NAMESPACE
from tests.simulation.node import SimulatedNode
from tests.simulation.sdk_wire import Call, Next, Pause, SimulatedWire, Stream
from tests.simulation.service import serve
from tests.simulation.world import World

_COMMIT_ATTEMPTS = 3
"""How many times a user calls commit() on a transaction whose outcome is unknown."""


class Users:
    """All users of one cluster."""

    def __init__(self, world: World) -> None:
        names = [f"n{number}" for number in range(1, world.options.nodes + 1)]
        self.all = [
            User(world, number, world.random.sample(names, len(names)))
            for number in range(1, world.options.users + 1)
        ]

    def begin(self) -> None:
        for user in self.all:
            user.begin()

    def on_node_stopped(self, node: SimulatedNode) -> None:
        for user in self.all:
            user.on_node_stopped(node)

    @property
    def busy(self) -> list[str]:
        return [user.name for user in self.all if user.is_busy]


@contextmanager
def virtual_sdk(world: World) -> Iterator[None]:
    """Make the SDK use the simulation's clock and random numbers."""
    clock = SimpleNamespace(monotonic=lambda: world.now)
    secrets = SimpleNamespace(token_bytes=world.random.randbytes)
    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(ids, "secrets", secrets))
        for module in MODULES_WITH_CLOCK:
            patches.enter_context(mock.patch.object(module, "time", clock))
        yield


class User:
    """One user, with a session of its own."""

    def __init__(self, world: World, number: int, node_names: list[str]) -> None:
        self.name = name = f"u{number}"
        self._world = world
        endpoints = tuple(
            f"{node}:2" for node in node_names[: world.random.randint(1, len(node_names))]
        )
        timeout_s = world.random.choice((2.0, 5.0, 15.0))
        # The seed decides which half, because some runs have only one user.
        is_in_half = (world.options.seed + number) % 2 == 0
        follower_reads = is_in_half and world.options.has("follower-reads-setting")
        if follower_reads:
            # It reads only from the followers that it was given.
            endpoints = tuple(f"{node}:2" for node in node_names)
        config = ClientConfig(
            endpoints=endpoints, timeout_s=timeout_s, follower_reads=follower_reads
        )
        self._session = session.Session(config, SimulatedWire())
        self._session.nodes.random = Random(f"{world.options.seed} {name}")
        if not world.options.has("follower-reads"):
            self._session.nodes.next_reader = lambda stale: ""
        self.last_error = ""
        """The most recent error message."""
        self._last_read_rows: dict[str, Row] = {}
        self._count = 0
        """The number of transactions that it has started."""
        self._call = 0
        """The number of the current call. Responses to earlier calls are ignored."""
        self._server: tuple[SimulatedNode, str] | None = None
        self._coroutine: Coroutine[Any, Any, Any] | None = None
        self._callback: Callable[[Any], None] = lambda result: None

    @property
    def is_busy(self) -> bool:
        return self._coroutine is not None

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all nodes that its session knows."""
        return self._session.nodes.addresses()

    # -- Requests

    def begin(self) -> None:
        self._schedule(self._next_request)

    def _schedule(self, action: Callable[[], None]) -> None:
        world = self._world
        world.at(world.now + world.random.expovariate(world.options.user_rate), action)

    def _next_request(self) -> None:
        if self._world.is_healed:
            return
        send_request = self._world.random.choices((self.commit, self.get, self._scan), (60, 35, 5))[
            0
        ]
        send_request(lambda operation: self._schedule(self._next_request))

    def commit(self, callback: Callable[[Commit], None], *, unconditional: bool = False) -> None:
        """Commit a few keys, sometimes with a precondition based on an earlier read."""
        random = self._world.random
        keys = [random.choice(KEYS) for _ in range(random.randint(1, self._operations_max))]
        self._count += 1
        txn_id = f"{self.name}-{self._count}"
        operation = Commit(
            client=self.name,
            called_at_ns=self._world.now_ns,
            txn_id=txn_id,
            writes=tuple(Write(key, self._value(txn_id, n)) for n, key in enumerate(keys)),
            preconditions=() if unconditional else self._preconditions(keys[0]),
        )
        self._world.history.append(operation)
        request = _request(operation)
        if self._world.options.has("atomic-operations") and not unconditional:
            self._world.atomic_operations.add_to(request, random)
        # Protobuf messages can be concatenated: the SDK adds the idempotency key (`op_id`).
        pending = PendingCommit(self._session, [request.SerializeToString()])
        self._send(pending, operation, _COMMIT_ATTEMPTS, callback)

    def get(self, callback: Callable[[Get], None], *, stale: bool | None = None) -> None:
        """Read one or two keys, sometimes with stale consistency."""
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
        coroutine = self._session.unary(name, request, stale=stale)
        self._start_call(coroutine, partial(self._on_get, operation, callback))

    def _scan(self, callback: Callable[[Scan], None]) -> None:
        """Scan all keys, in a stream of several messages."""
        operation = Scan(client=self.name, called_at_ns=self._world.now_ns, prefix="")
        request = state.ScanRequest(namespace=NAMESPACE, agent_id=AGENT)
        self._start_call(
            self._session.collect(request), partial(self._on_scan, operation, callback)
        )

    @property
    def _operations_max(self) -> int:
        return self._world.options.transaction_operations_max

    def _value(self, txn_id: str, number: int) -> str | None:
        random = self._world.random
        if random.random() < 0.1:
            return None
        size = random.randint(8, self._world.options.payload_bytes)
        return f'"{txn_id}.{number}'.ljust(size, ".") + '"'

    def _preconditions(self, key: str) -> tuple[Precondition, ...]:
        random = self._world.random
        row = self._last_read_rows.get(key)
        if row is None or random.random() < 0.5:
            return ()
        kind = random.choice(("version", "unchanged_since", "absent"))
        if kind == "version":
            return (Precondition(key, "version", row.version),)
        if kind == "absent":
            return (Precondition(key, "absent"),) if row.value is None else ()
        return (Precondition(key, "unchanged_since", row.commit_ts or 0),)

    # -- Outcomes

    def _send(
        self,
        pending: PendingCommit,
        operation: Commit,
        tries: int,
        callback: Callable[[Commit], None],
    ) -> None:
        def on_done(result: Any) -> None:
            if isinstance(result, errors.OutcomeUnknownError) and tries > 1:
                self._world.cover("commit retried after an unknown outcome")
                self._send(pending, operation, tries - 1, callback)
            else:
                pending.finish()
                self._on_commit(operation, result)
                callback(operation)

        self._start_call(pending.send(), on_done)

    def _on_commit(self, operation: Commit, result: Any) -> None:
        status = "done"
        if isinstance(result, errors.OutcomeUnknownError):
            status = "unknown"
        elif isinstance(result, errors.ConflictError):
            status, operation.outcome, operation.conflict = "conflict", FAILED, True
        elif isinstance(result, errors.NotAnIntegerError):
            status, operation.outcome = "not an integer", FAILED
            self._world.atomic_operations.record_rejection(operation.txn_id)
        elif isinstance(result, errors.TransactionError):
            self._check_unavailable(result)
            status, operation.outcome = "failed", FAILED
        elif isinstance(result, Exception):
            raise Violation(f"{self.name} got {result!r} from a commit")
        else:
            operation.outcome, operation.commit_ts = OK, result.commit_ts
            operation.versions = tuple(result.versions[: len(operation.writes)])
            self._world.atomic_operations.record_response(operation.txn_id, result)
            self._world.checker.acknowledged(result.commit_ts)
        if status != "unknown":
            operation.returned_at_ns = self._world.now_ns
        if isinstance(result, Exception):
            self.last_error = str(result)
        self._record_outcome("commit", status, operation.txn_id)

    def _check_unavailable(self, error: errors.TransactionError) -> None:
        """Check that the cluster was unavailable, since users send only valid requests."""
        cause = error.cause if isinstance(error, errors.TransactionAbortedError) else None
        if not isinstance(cause, errors.UnavailableError):
            raise Violation(f"{self.name} got {error!r}, caused by {cause!r}")

    def _on_get(self, operation: Get, callback: Callable[[Get], None], result: Any) -> None:
        status = "failed"
        if not isinstance(result, Exception):
            status = "done"
            records = [result.record] if len(operation.keys) == 1 else result.records
            operation.rows = tuple(map(_row, records))
            operation.served_at = result.served_at
            operation.outcome, operation.returned_at_ns = OK, self._world.now_ns
            self._last_read_rows.update((row.key, row) for row in operation.rows)
            self._world.checker.acknowledged(result.served_at)
            self._world.history.append(operation)
        elif not isinstance(result, errors.UnavailableError):
            raise Violation(f"{self.name} got {result!r} from a read")
        else:
            self.last_error = str(result)
        self._record_outcome("stale get" if operation.stale else "get", status, operation.served_at)
        callback(operation)

    def _on_scan(self, operation: Scan, callback: Callable[[Scan], None], result: Any) -> None:
        status = "failed"
        if not isinstance(result, Exception):
            status = "done"
            operation.rows = tuple(_row(record) for message in result for record in message.records)
            operation.served_at = result[0].served_at
            operation.outcome, operation.returned_at_ns = OK, self._world.now_ns
            self._world.checker.acknowledged(operation.served_at)
            self._world.history.append(operation)
        elif not isinstance(result, errors.UnavailableError):
            raise Violation(f"{self.name} got {result!r} from a scan")
        self._record_outcome("scan", status, operation.served_at)
        callback(operation)

    def _record_outcome(self, kind: str, status: str, *details: object) -> None:
        self._world.count(f"user {kind}: {status}")
        self._world.trace(self.name, kind, status, *details)

    # -- Transport

    def _start_call(
        self, coroutine: Coroutine[Any, Any, Any], callback: Callable[[Any], None]
    ) -> None:
        self._coroutine, self._callback = coroutine, callback
        self._step(partial(coroutine.send, None))

    def _step(self, advance: Callable[[], Any]) -> None:
        """Advance the SDK coroutine by one step, and schedule what it waits for."""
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
                self._send_call(step)

    def _end(self, result: Any) -> None:
        self._coroutine, callback = None, self._callback
        callback(result)

    def _resume(self, call: int, response: Any) -> None:
        if call != self._call or self._coroutine is None:
            return
        if isinstance(response, FailedAttempt):
            self._record_failure(response)
            self._step(partial(self._coroutine.throw, response))
        else:
            self._step(partial(self._coroutine.send, response))

    def _resume_later(self, after_s: float, response: Any) -> None:
        call = self._call
        self._world.at(self._world.now + after_s, lambda: self._resume(call, response))

    def _send_call(self, step: Call) -> None:
        world, call = self._world, self._call
        name = routes.address_of(step.address).split(":")[0]
        node = world.nodes[name]
        request = step.request
        if step.name == "Commit":
            # With this head, every commit goes to the log, where its result is checked.
            backend = SimpleNamespace(head=Head)
            request = submission(state.CommitRequest.FromString(request), backend)
        self._resume_later(step.limit_s, status_codes.timed_out(step.address))
        if name in world.network.hidden:
            world.cover("user call dropped")
            return

        def arrive() -> None:
            if call != self._call:
                return
            if node.raft is None:
                self._resume_later(self._delay_s(), status_codes.not_connected(step.address))
                return
            self._server = node, step.address
            node.requests.append(
                lambda raft: serve(node, raft, step.name, request, step.address, reply)
            )
            node.wake(world.now)

        def reply(response: Any) -> None:
            if isinstance(response, list):
                response = Stream(response, (node, step.address))
            if name not in world.network.hidden:
                arrives_at = world.now + node.lag_s + self._delay_s()
                world.at(arrives_at, lambda: self._resume(call, response))

        world.at(world.now + self._delay_s(), arrive)

    def on_node_stopped(self, node: SimulatedNode) -> None:
        """Break the user's connection, or sometimes leave it silent, as a dead machine would."""
        if (
            self._server is not None
            and self._server[0] is node
            and self._world.random.random() < 0.7
        ):
            self._resume_later(self._delay_s(), status_codes.stream_ended(self._server[1]))

    def _delay_s(self) -> float:
        return self._world.random.uniform(0.0002, 0.003)

    def _record_failure(self, failure: FailedAttempt) -> None:
        if failure.leader_address:
            self._world.cover("user redirected to the leader")
        if failure.timed_out:
            self._world.cover("user call timed out")
        if failure.needs_new_op_id:
            self._world.cover("user session expired")


def _request(commit: Commit) -> state.CommitRequest:
    names = {"namespace": NAMESPACE, "agent_id": AGENT}
    request = state.CommitRequest(txn_id=commit.txn_id)
    for write in commit.writes:
        operation = request.operations.add(key=write.key, **names)
        if write.value is not None:
            operation.value.json = write.value.encode()
    for expected in commit.preconditions:
        precondition = request.preconditions.add(key=expected.key, **names)
        number = True if expected.expectation == "absent" else expected.number
        setattr(precondition, expected.expectation, number)
    return request


def _row(record: state.Record) -> Row:
    value = record.value.json.decode() if record.exists else None
    return Row(record.key, record.version, value, record.commit_ts)
