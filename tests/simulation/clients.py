"""Clients that submit requests directly to a node, without the SDK.

A request usually goes to a node that considers itself the leader, and is never retried. So a
definite rejection can be checked against the log: no node may ever apply that command. Every
response is passed to the checker and recorded in the history. If the node stops, the outcome
remains unknown, as after a lost connection.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from statehouse_cluster.interfaces import (
    NotLeaderError,
    Outcome,
    OutcomeUnknownError,
    OverloadedError,
)
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import (
    Committed,
    Kind,
    Operation,
    Rejected,
    Submission,
    Transaction,
)

from tests.checkers.history import FAILED, OK, Commit, Get, Scan, Write
from tests.simulation.checker import Violation
from tests.simulation.history_rows import AGENT, KEYS, NAMESPACE, row_of, rows_of
from tests.simulation.node import SimulatedNode
from tests.simulation.options import LARGE_VALUE_BYTES
from tests.simulation.world import World

_LARGE_FRACTION = 0.02


@dataclass(eq=False)
class Request:
    """One client request, which is also its waiter.

    Attributes:
        operation: Recorded in the history.
        needed: The commit_ts that a read must include.
        is_stale_early: Whether the read may run at once, although another node has applied more.
    """

    clients: Clients
    kind: str
    command: bytes = b""
    client_id: bytes = b""
    operation: Commit | Get | Scan | None = None
    needed: int = 0
    is_stale_early: bool = False
    callback: Callable[[Outcome], None] | None = None

    def on_outcome(self, node: SimulatedNode, outcome: Outcome) -> None:
        self.clients.on_outcome(node, self, outcome)


class Clients:
    """The outstanding requests, and the node that each was sent to."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._request_count = 0
        self._client_id = b""
        self._session_start_ts = 0
        self._sequence = 0
        self._start_session()
        self.open: dict[Request, SimulatedNode] = {}

    def send_burst(self) -> None:
        """Send a burst of writes and reads to one node."""
        node = self._pick_node()
        if node is None:
            return
        random, options = self._world.random, self._world.options
        for _ in range(random.randint(1, options.burst)):
            if random.random() < options.read_fraction:
                self.read(self._pick_reader(node))
            elif options.has("bandwidth") and random.random() < _LARGE_FRACTION:
                self.write(node, LARGE_VALUE_BYTES)
            else:
                self.write(node)

    def write(self, node: SimulatedNode, size_bytes: int = 0) -> Request:
        """Write a value of this size. Without one, write a small value or occasionally delete."""
        random = self._world.random
        client = self._next_client("w")
        key = random.choice(KEYS)
        value: str | None = None
        if size_bytes or random.random() < 0.9:
            size_bytes = size_bytes or random.randint(8, self._world.options.payload_bytes)
            value = f'"{client}'.ljust(size_bytes, ".") + '"'
        operation = Commit(
            client=client,
            called_at_ns=self._world.now_ns,
            txn_id=client,
            writes=(Write(key, value),),
        )
        request = Request(
            self, "write", self._encode(client, key, value), self._client_id, operation
        )
        self._world.history.append(operation)
        self._world.checker.proposed_once(request.command)
        self._track(node, request)
        node.requests.append(lambda raft: raft.propose_all([(request.command, request)]))
        return request

    def read(self, node: SimulatedNode) -> Request:
        """Read one key, or occasionally scan all of them."""
        client, now_ns = self._next_client("r"), self._world.now_ns
        operation: Get | Scan
        if self._world.random.random() < 0.9:
            key = self._world.random.choice(KEYS)
            operation = Get(client=client, called_at_ns=now_ns, keys=(key,))
        else:
            operation = Scan(client=client, called_at_ns=now_ns, prefix="")
        request = Request(self, "read", operation=operation, needed=self._world.checker.max_seen_ts)
        self._track(node, request)
        latest_index = self._world.checker.last_committed[0]
        request.is_stale_early = node.is_up and node.raft.applied_index() < latest_index
        if not node.try_start_read(request):
            request.is_stale_early = False
            node.reads.append(lambda raft: raft.read([request]))
        return request

    def change(
        self, node: SimulatedNode, kind: str, callback: Callable[[Outcome], None] | None = None
    ) -> Request:
        """Track a membership change or transfer that the caller submits to Raft."""
        request = Request(self, kind, callback=callback)
        self._track(node, request)
        return request

    def on_outcome(self, node: SimulatedNode, request: Request, outcome: Outcome) -> None:
        if request not in self.open:
            raise Violation(f"{node.name} responded twice, or to an unknown request")
        del self.open[request]
        result_name = _outcome_name(outcome)
        self._world.count(f"{request.kind}: {result_name}")
        self._world.trace(node.name, request.kind, request.command, result_name)
        if request.kind == "write":
            self._on_write_outcome(request, outcome)
        elif request.kind == "read":
            self._on_read_outcome(node, request, outcome)
        elif request.callback is not None:
            request.callback(outcome)

    def on_node_stopped(self, node: SimulatedNode) -> None:
        for request in [request for request, server in self.open.items() if server is node]:
            del self.open[request]
            self._world.count(f"{request.kind}: node stopped")

    def _on_write_outcome(self, request: Request, outcome: Outcome) -> None:
        checker, operation, result = self._world.checker, request.operation, outcome.result
        if isinstance(outcome.error, OutcomeUnknownError):
            return
        operation.returned_at_ns = self._world.now_ns
        if outcome.error is None and isinstance(result, Committed):
            operation.outcome = OK
            operation.commit_ts, operation.versions = result.commit_ts, result.versions
            checker.acknowledged(result.commit_ts)
        elif outcome.error is None and isinstance(result, Rejected):
            # The client's session expired: nothing was written, and it needs a new id.
            operation.outcome = FAILED
            if result.reason != Reason.OP_ID_EXPIRED:
                raise Violation(f"a write was rejected: {result}")
            self._world.cover("client session expired")
            if request.client_id == self._client_id:
                self._start_session()
        elif isinstance(outcome.error, NotLeaderError | OverloadedError):
            operation.outcome = FAILED
            checker.rejected(request.command)
        else:
            raise Violation(f"a write ended with {outcome.error!r}")

    def _on_read_outcome(self, node: SimulatedNode, request: Request, outcome: Outcome) -> None:
        if isinstance(outcome.error, NotLeaderError):
            return
        if outcome.error is not None:
            raise Violation(f"a read ended with {outcome.error!r}")
        if request.is_stale_early:
            raise Violation(f"{node.name} confirmed a read that ran early on a stale state")
        if not node.raft.is_leader():
            self._world.cover("read served by a follower")
        if node.awaits_disk:
            self._world.cover("read served during a disk write")
        if node.machine.position().index < outcome.result:
            raise Violation(f"{node.name} serves a read at {outcome.result}, not applied yet")
        operation = request.operation
        with node.machine.view() as view:
            self._world.checker.read(node.name, request.needed, view.commit_ts)
            operation.served_at = view.commit_ts
            if isinstance(operation, Get):
                operation.rows = tuple(
                    row_of(view.get(NAMESPACE, AGENT, k), k) for k in operation.keys
                )
            else:
                operation.rows = rows_of(view.scan(NAMESPACE, AGENT))
        operation.outcome, operation.returned_at_ns = OK, self._world.now_ns
        self._world.history.append(operation)

    def _encode(self, txn_id: str, key: str, value: str | None) -> bytes:
        kind = Kind.TOMBSTONE if value is None else Kind.JSON
        operation = Operation(NAMESPACE, AGENT, key, kind.value, (value or "").encode())
        self._sequence += 1
        transaction = Transaction(self._client_id, self._sequence, txn_id, (operation,))
        encoded = codec.encode_transaction(transaction)
        # Many requests are in flight at once, so acknowledge only very old ones.
        return codec.encode_submission(
            Submission(self._session_start_ts, max(self._sequence - 10_000, 0), encoded)
        )

    def _start_session(self) -> None:
        self._client_id = b"plain%011d" % self._request_count
        self._session_start_ts = self._world.checker.max_seen_ts
        self._sequence = 0

    def _next_client(self, kind: str) -> str:
        self._request_count += 1
        return f"{kind}{self._request_count}"

    def _track(self, node: SimulatedNode, request: Request) -> None:
        self.open[request] = node
        node.wake(self._world.now)

    def _pick_reader(self, default: SimulatedNode) -> SimulatedNode:
        if not self._world.options.has("follower-reads"):
            return default
        return self._world.random.choice(
            [node for node in self._world.nodes.values() if node.is_up]
        )

    def _pick_node(self) -> SimulatedNode | None:
        running = [node for node in self._world.nodes.values() if node.is_up]
        leaders = [node for node in running if node.raft is not None and node.raft.is_leader()]
        choices = leaders if leaders and self._world.random.random() < 0.95 else running
        # Most clients wait until there is a leader.
        if not choices or (not leaders and self._world.random.random() < 0.8):
            return None
        return self._world.random.choice(choices)


def _outcome_name(outcome: Outcome) -> str:
    if outcome.error is not None:
        return type(outcome.error).__name__
    return "rejected" if isinstance(outcome.result, Rejected) else "done"
