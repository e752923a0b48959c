"""What a simulated node answers to users of the SDK: as node.py and the services, without threads.

The conversions are the product's, from the wire's messages and back; what stands between them here
is the order of things in `Node`: refuse, ask consensus, answer or refuse.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from statehouse._transport.status_codes import refusal_from_details
from statehouse_cluster.interfaces import NotLeaderError, Role
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Committed
from statehouse_server.node import translation
from statehouse_server.rpc.services import point_reads
from statehouse_server.rpc.wire import commits, state
from statehouse_server.rpc.wire.status_codes import details_message

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse._transport.failure import FailedAttempt
    from statehouse_cluster.interfaces import Outcome
    from statehouse_cluster.raft.node import RaftNode
    from statehouse_server.core.errors import LeaderHint
    from statehouse_server.core.model import Submission

    from tests.simulation.node import SimulatedNode

    Reply = Callable[[Any], None]
    """Gets a response, a list of them for a stream, or FailedAttempt."""

_ROWS_A_MESSAGE = 2
"""Few, so that a stream is more than one message."""


def serve(
    node: SimulatedNode, engine: RaftNode, name: str, request: Any, address: str, reply: Reply
) -> None:
    """Answers one call now, or when consensus has; a commit's request is its `Submission`."""
    try:
        if name == "Status":
            reply(_status(node, engine))
        elif name == "Commit":
            _require_leading(engine)
            _require_room(node)
            ticket = _CommitTicket(address, reply, request)
            engine.propose_all([(codec.encode_submission(request), ticket)])
        elif point_reads.is_stale(request.consistency):
            _require_serving(engine)
            reply(_read(node, name, request))
        else:
            _require_leading(engine)
            engine.read([_ReadTicket(address, reply, name, request)])
    except RequestError as failure:
        reply(_refused(failure, address))


class _Ticket:
    """One call that waits for consensus."""

    def __init__(self, address: str, reply: Reply) -> None:
        self._address = address
        self._reply = reply

    def ended(self, node: SimulatedNode, outcome: Outcome) -> None:
        try:
            if outcome.error is not None:
                raise _refusal(node, outcome.error)
            self._reply(self.answer(node, outcome))
        except RequestError as failure:
            self._reply(_refused(failure, self._address))

    def answer(self, node: SimulatedNode, outcome: Outcome) -> Any:
        raise NotImplementedError


class _CommitTicket(_Ticket):
    def __init__(self, address: str, reply: Reply, submission: Submission) -> None:
        super().__init__(address, reply)
        self._submission = submission

    def answer(self, node: SimulatedNode, outcome: Outcome) -> Any:
        answer: Any = outcome.result
        node.decided(self._submission, answer)
        if isinstance(answer, Committed):
            return commits.committed_to_wire(answer)
        raise RequestError(Reason(answer.reason), answer.message, conflicts=answer.conflicts)


class _ReadTicket(_Ticket):
    def __init__(self, address: str, reply: Reply, name: str, request: Any) -> None:
        super().__init__(address, reply)
        self._name = name
        self._request = request

    def answer(self, node: SimulatedNode, outcome: Outcome) -> Any:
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
    """A stream of messages, all from one view."""
    with node.machine.view() as view:
        rows = view.scan(request.namespace, request.agent_id, request.prefix)
        records = [state.record_to_wire(record.key, record) for record in rows]
        served_at = view.commit_ts
    starts = range(0, len(records), _ROWS_A_MESSAGE)
    parts = [records[start : start + _ROWS_A_MESSAGE] for start in starts]
    return [state_pb2.ScanResponse(records=part, served_at=served_at) for part in parts or [[]]]


def _status(node: SimulatedNode, engine: RaftNode) -> cluster.StatusResponse:
    leader = engine.leader_name()
    members = engine.configuration().members
    return cluster.StatusResponse(
        name=node.name,
        leader_name=leader or "",
        members=[cluster.Member(name=m.name, client_address=m.client_address) for m in members],
        commit_ts=node.machine.head.commit_ts,
    )


def _require_room(node: SimulatedNode) -> None:
    if not node.has_room:
        node.met("write refused for want of room")
        raise RequestError(Reason.STORAGE_FULL, f"the data disk of {node.name} is nearly full")


def _require_serving(engine: RaftNode) -> None:
    role = engine.role()
    if role is Role.REMOVED:
        raise RequestError(Reason.REMOVED, f"{engine.name} was removed from its cluster")
    if role is Role.JOINER:
        raise RequestError(Reason.NOT_READY, f"{engine.name} waits to be added to a cluster")


def _require_leading(engine: RaftNode) -> None:
    _require_serving(engine)
    if not engine.is_ready():
        raise _not_leading(engine)


def _not_leading(engine: RaftNode) -> RequestError:
    hint = _hint(engine)
    if hint is None or hint.name == engine.name:
        return RequestError(Reason.NO_LEADER, f"{engine.name} knows no leader")
    return RequestError(Reason.NOT_LEADER, f"{engine.name} does not lead", leader=hint)


def _hint(engine: RaftNode) -> LeaderHint | None:
    name = engine.leader_name()
    leader = None if name is None else engine.configuration().get(name)
    return translation.hint_of(leader, engine.term())


def _refusal(node: SimulatedNode, error: Exception) -> RequestError:
    if isinstance(error, NotLeaderError) and node.engine is not None:
        return _not_leading(node.engine)
    failure = translation.failure_of(error)
    if failure is None:
        raise error
    return failure


def _refused(failure: RequestError, address: str) -> FailedAttempt:
    return refusal_from_details(details_message(failure), address)
