"""The gRPC services of a simulated node, without threads.

Messages are converted by the production code. This module reproduces only the order of steps in
`Node`: check the request, submit it to consensus, and respond.
"""

from collections.abc import Callable
from typing import Any

from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.status_codes import rejection_from_details
from statehouse_cluster.interfaces import NotLeaderError, Outcome, Role
from statehouse_cluster.raft.node import RaftNode
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import codec
from statehouse_server.core.errors import LeaderHint, Reason, RequestError
from statehouse_server.core.model import Committed, Submission
from statehouse_server.node import translation
from statehouse_server.rpc.services import point_reads
from statehouse_server.rpc.wire import commits, state
from statehouse_server.rpc.wire.status_codes import details_message

from tests.simulation.node import SimulatedNode

Reply = Callable[[Any], None]
"""Receives a response, a list of responses for a stream, or a FailedAttempt."""

_ROWS_PER_MESSAGE = 2
"""Small, so that a stream has several messages."""


def serve(
    node: SimulatedNode, raft: RaftNode, name: str, request: Any, address: str, reply: Reply
) -> None:
    """Respond to one call, now or after consensus. A commit's request is its `Submission`."""
    try:
        if name == "Status":
            reply(_status(node, raft))
        elif name == "Commit":
            _require_leader(raft)
            _require_disk_space(node)
            waiter = _CommitWaiter(address, reply, request)
            raft.propose_all([(codec.encode_submission(request), waiter)])
        elif point_reads.is_stale(request.consistency):
            _require_serving(raft)
            reply(_read(node, name, request))
        else:
            (_require_serving if request.allow_follower else _require_leader)(raft)
            reader = _ReadWaiter(address, reply, name, request)
            if not node.try_start_read(reader):
                raft.read([reader])
    except RequestError as failure:
        reply(_failed_attempt(failure, address))


class _Waiter:
    """One call that waits for consensus."""

    def __init__(self, address: str, reply: Reply) -> None:
        self._address = address
        self._reply = reply

    def on_outcome(self, node: SimulatedNode, outcome: Outcome) -> None:
        try:
            if outcome.error is not None:
                raise _request_error(node, outcome.error)
            self._reply(self.response(node, outcome))
        except RequestError as failure:
            self._reply(_failed_attempt(failure, self._address))

    def response(self, node: SimulatedNode, outcome: Outcome) -> Any:
        raise NotImplementedError


class _CommitWaiter(_Waiter):
    def __init__(self, address: str, reply: Reply, submission: Submission) -> None:
        super().__init__(address, reply)
        self._submission = submission

    def response(self, node: SimulatedNode, outcome: Outcome) -> Any:
        response: Any = outcome.result
        node.decided(self._submission, response)
        if isinstance(response, Committed):
            return commits.committed_to_wire(response)
        raise RequestError(Reason(response.reason), response.message, conflicts=response.conflicts)


class _ReadWaiter(_Waiter):
    def __init__(self, address: str, reply: Reply, name: str, request: Any) -> None:
        super().__init__(address, reply)
        self._name = name
        self._request = request

    def response(self, node: SimulatedNode, outcome: Outcome) -> Any:
        if self._request.allow_follower and not node.raft.is_leader():
            node.cover("user read served by a follower")
        return _read(node, self._name, self._request)


def _read(node: SimulatedNode, name: str, request: Any) -> Any:
    if name == "Scan":
        return _scan(node, request)
    with node.machine.view() as view:
        if name == "Get":
            return point_reads.get(view, request, node.now_us)
        response = state_pb2.GetManyResponse()
        for _ in point_reads.fill_get_many(response, view, request, node.now_us):
            pass
        return response


def _scan(node: SimulatedNode, request: state_pb2.ScanRequest) -> list[state_pb2.ScanResponse]:
    """Return the messages of a scan, all from one view."""
    with node.machine.view() as view:
        rows = view.scan(request.namespace, request.agent_id, request.prefix)
        records = [state.record_to_wire(record.key, record) for record in rows]
        served_at = view.commit_ts
    starts = range(0, len(records), _ROWS_PER_MESSAGE)
    parts = [records[start : start + _ROWS_PER_MESSAGE] for start in starts]
    return [state_pb2.ScanResponse(records=part, served_at=served_at) for part in parts or [[]]]


def _status(node: SimulatedNode, raft: RaftNode) -> cluster.StatusResponse:
    leader = raft.leader_name()
    members = raft.configuration().members
    return cluster.StatusResponse(
        name=node.name,
        leader_name=leader or "",
        members=[cluster.Member(name=m.name, client_address=m.client_address) for m in members],
        commit_ts=node.machine.head.commit_ts,
    )


def _require_disk_space(node: SimulatedNode) -> None:
    if not node.has_disk_space:
        cause = "a full disk" if node.disk.files.is_full else "low disk space"
        node.cover(f"write rejected for {cause}")
        raise RequestError(Reason.STORAGE_FULL, f"the data disk of {node.name} is nearly full")


def _require_serving(raft: RaftNode) -> None:
    role = raft.role()
    if role is Role.REMOVED:
        raise RequestError(Reason.REMOVED, f"{raft.name} was removed from its cluster")
    if role is Role.JOINER:
        raise RequestError(Reason.NOT_READY, f"{raft.name} waits to be added to a cluster")


def _require_leader(raft: RaftNode) -> None:
    _require_serving(raft)
    if not raft.is_ready():
        raise _not_leader_error(raft)


def _not_leader_error(raft: RaftNode) -> RequestError:
    hint = _leader_hint(raft)
    if hint is None or hint.name == raft.name:
        return RequestError(Reason.NO_LEADER, f"{raft.name} knows no leader")
    return RequestError(Reason.NOT_LEADER, f"{raft.name} does not lead", leader=hint)


def _leader_hint(raft: RaftNode) -> LeaderHint | None:
    name = raft.leader_name()
    leader = None if name is None else raft.configuration().get(name)
    return translation.hint_of(leader, raft.term())


def _request_error(node: SimulatedNode, error: Exception) -> RequestError:
    if isinstance(error, NotLeaderError) and node.raft is not None:
        return _not_leader_error(node.raft)
    failure = translation.failure_of(error)
    if failure is None:
        raise error
    return failure


def _failed_attempt(failure: RequestError, address: str) -> FailedAttempt:
    return rejection_from_details(details_message(failure), address)
