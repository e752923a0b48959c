"""A fake cluster for fault injection: real gRPC servers that share one in-memory state.

A test scripts the next calls of a method on a node, as in `node.script("Commit", DropResponse())`;
later calls behave normally. The test chooses the leader. There is no consensus and no disk.
"""

import socket
import threading
import weakref
from collections import defaultdict, deque
from concurrent import futures
from dataclasses import dataclass

import grpc
from statehouse_proto.services import CLUSTER_SERVICE, HISTORY_SERVICE, STATE_SERVICE, methods
from statehouse_proto.v2 import cluster_pb2 as cluster
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.toy_state import Rejection, ToyState
from tests.helpers.waiting import eventually


@dataclass(frozen=True)
class Reject:
    """Reject the call with this reason, without executing it."""

    reason: int
    message: str = "on demand"
    leader: common.LeaderHint | None = None


@dataclass(frozen=True)
class Break:
    """Fail with a bare gRPC status code, without executing the call."""

    code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE


@dataclass(frozen=True)
class DropResponse:
    """Execute the call, then fail with a bare gRPC status code."""

    code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE


@dataclass(frozen=True)
class Stall:
    """Never respond. With `after`, execute the call first."""

    after: bool = False


@dataclass(frozen=True)
class BreakAfter:
    """Break a stream after this many messages."""

    messages: int


CALLS = {"commit": "Commit", "get": "Get", "get_many": "GetMany"}
RANGE_READS = {"list_keys": "ListKeys", "scan": "Scan"}
CHUNK_ROWS_MAX = 2
"""The rows in one message. As on a real node, a longer result needs its own stream."""

CODES = {
    common.REASON_NOT_LEADER: grpc.StatusCode.FAILED_PRECONDITION,
    common.REASON_CONFLICT: grpc.StatusCode.ABORTED,
    common.REASON_FUTURE_POINT: grpc.StatusCode.OUT_OF_RANGE,
}


class FakeNode:
    """A fake node, which keeps its port across `stop` and `start`."""

    def __init__(self, owner, name):
        self.owner = owner
        self.name = name
        self.calls = []
        self.messages = []
        """The number of calls in each Exchange message received."""
        self.streams = []
        """The methods that were called as a stream of their own."""
        self.lag = 0
        """How many commits this node is behind."""
        self.version = "9.9.9"
        self.lifecycle = "serving"
        self._scripts = defaultdict(deque)
        self._port = 0
        self._stopping = threading.Event()
        self._server = None
        self._port_reservation = None
        self.start()

    @property
    def address(self):
        return f"127.0.0.1:{self._port}"

    def start(self):
        if self._port_reservation is not None:
            self._port_reservation.close()
        self._stopping = threading.Event()
        server = grpc.server(
            futures.ThreadPoolExecutor(max_workers=32), options=(("grpc.so_reuseport", 0),)
        )
        server.add_generic_rpc_handlers((_Handlers(self),))
        self._port = server.add_insecure_port(f"127.0.0.1:{self._port}")
        server.start()
        self._server = server

    def stop(self):
        self._stopping.set()
        with self.owner.state.lock:
            self.owner.state.committed.notify_all()
        self._server.stop(None).wait()
        self._port_reservation = eventually(
            self._reserve_port, description=f"{self.address} to be released"
        )
        weakref.finalize(self, self._port_reservation.close)

    def _reserve_port(self):
        """Bind the port without listening, so connections are refused and it is not reused."""
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            reservation.bind(("127.0.0.1", self._port))
        except OSError:
            reservation.close()
            return None
        return reservation

    def script(self, method, *steps):
        """Script the next calls of a method, one step per call; None means normal behavior."""
        self._scripts[method].extend(steps)

    def count(self, method):
        return sum(called == method for called in self.calls)

    def handle_unary(self, method, request, context):
        self.calls.append(method)
        step = self._scripts[method].popleft() if self._scripts[method] else None
        try:
            self._inject_fault(step, context)
            response = getattr(self, f"_{method}")(request)
        except Rejection as error:
            _abort(context, error.details)
        if isinstance(step, DropResponse):
            context.abort(step.code, "the response was lost")
        if isinstance(step, Stall):
            self._stall(context)
        return response

    def handle_exchange(self, requests, context):
        """Handle calls in order. A transport failure ends the stream; a stall skips one reply."""
        for request in requests:
            self.messages.append(len(request.calls))
            for call in request.calls:
                reply = self._handle_call(call, context)
                if reply is not None:
                    yield state.ExchangeResponse(replies=[reply])

    def _handle_call(self, call, context):
        kind = call.WhichOneof("call")
        method = CALLS.get(kind) or RANGE_READS[kind]
        if kind in RANGE_READS and self._is_long(getattr(call, kind)):
            return state.Reply(id=call.id, needs_stream=True)
        self.calls.append(method)
        step = self._scripts[method].popleft() if self._scripts[method] else None
        if isinstance(step, Stall) and not step.after:
            return None
        try:
            self._inject_fault(step, context)
            handler, request = getattr(self, f"_{method}"), getattr(call, kind)
            response = next(handler(request, context)) if kind in RANGE_READS else handler(request)
        except Rejection as error:
            code, _ = _code_of(error.details).value
            return state.Reply(id=call.id, error=error.details, code=code)
        if isinstance(step, DropResponse):
            context.abort(step.code, "the response was lost")
        if isinstance(step, Stall):
            return None
        return state.Reply(id=call.id, **{kind: response})

    def _is_long(self, request):
        shared_state = self.owner.state
        try:
            at = self._point(request)
        except Rejection:
            return False
        records = shared_state.live(request.namespace, request.agent_id, request.prefix, at)
        return len(records) > CHUNK_ROWS_MAX

    def handle_stream(self, method, request, context):
        self.streams.append(method)
        self.calls.append(method)
        step = self._scripts[method].popleft() if self._scripts[method] else None
        try:
            self._inject_fault(step, context)
            for sent_count, message in enumerate(getattr(self, f"_{method}")(request, context)):
                if isinstance(step, BreakAfter) and sent_count == step.messages:
                    context.abort(grpc.StatusCode.UNAVAILABLE, "broke off")
                yield message
        except Rejection as error:
            _abort(context, error.details)

    def _inject_fault(self, step, context):
        if isinstance(step, Reject):
            raise Rejection(step.reason, step.message, leader=step.leader)
        if isinstance(step, Break):
            context.abort(step.code, "on demand")
        if isinstance(step, Stall) and not step.after:
            self._stall(context)

    def _stall(self, context):
        while context.is_active() and not self._stopping.wait(0.02):
            pass
        context.abort(grpc.StatusCode.CANCELLED, "stalled to the end")

    def _check_leader(self, consistency=common.CONSISTENCY_LINEARIZABLE):
        if consistency == common.CONSISTENCY_STALE or self.owner.leader is self:
            return
        leader = self.owner.leader
        if leader is None:
            raise Rejection(common.REASON_NO_LEADER, "no leader is known")
        hint = common.LeaderHint(name=leader.name, address=leader.address, term=self.owner.term)
        raise Rejection(common.REASON_NOT_LEADER, f"{self.name} is not the leader", leader=hint)

    def _check_reader(self, request):
        if not (self.owner.followers_serve_reads and request.allow_follower):
            self._check_leader(request.consistency)

    def _point(self, request):
        at = self.owner.state.point(request)
        if request.consistency == common.CONSISTENCY_STALE:
            at = min(at, self.owner.state.commit_ts - self.lag)
            if at < request.at_least:
                raise Rejection(common.REASON_NOT_READY, f"{self.name} lags behind")
        return at

    def _Commit(self, request):
        self._check_leader()
        return self.owner.state.commit(request)

    def _Get(self, request):
        self._check_reader(request)
        shared_state = self.owner.state
        at = self._point(request)
        record = shared_state.record(request.namespace, request.agent_id, request.key, at)
        if request.version:
            history = shared_state.records.get(
                (request.namespace, request.agent_id, request.key), []
            )
            matches = [record for record in history if record.version == request.version]
            record = matches[0] if matches else state.Record(key=request.key)
        return state.GetResponse(record=record, served_at=at)

    def _GetMany(self, request):
        self._check_reader(request)
        shared_state = self.owner.state
        if len(request.keys) > self.owner.get_many_keys_max:
            limit = common.LimitExceeded(name="message_bytes_max", maximum=1, actual=2)
            raise Rejection(common.REASON_TOO_LARGE, "request fewer keys", limit=limit)
        at = self._point(request)
        records = [
            shared_state.record(request.namespace, request.agent_id, key, at)
            for key in request.keys
        ]
        return state.GetManyResponse(records=records, served_at=at)

    def _Resolve(self, request):
        self._check_leader(request.consistency)
        return history.ResolveResponse(commit_ts=self._point(request))

    def _Status(self, request):
        leader = self.owner.leader
        return cluster.StatusResponse(
            name=self.name,
            cluster_id=self.owner.cluster_id,
            role=cluster.ROLE_LEADER if leader is self else cluster.ROLE_FOLLOWER,
            lifecycle=self.lifecycle,
            leader_name=leader.name if leader else "",
            leader_address=leader.address if leader else "",
            commit_ts=self.owner.state.commit_ts,
            members=[
                cluster.Member(name=name, client_address=address, voter=True, connected=connected)
                for name, address, connected in [
                    *((node.name, node.address, True) for node in self.owner.nodes),
                    *(("lost", address, False) for address in self.owner.lost),
                ]
            ],
            version=self.version,
            git_sha="cafe",
        )

    def _RemoveMember(self, request):
        self._check_leader()
        self.owner.removed.append(request.name)
        return cluster.RemoveMemberResponse(members=[cluster.Member(name=self.name)])

    def _TransferLeadership(self, request):
        self._check_leader()
        return cluster.TransferLeadershipResponse(leader_name=request.name or "n2", term=7)

    def _AddMember(self, request, context):
        self._check_leader()
        response = cluster.AddMemberResponse
        yield response(phase=response.PHASE_CATCHING_UP, entries_behind=5)
        yield response(phase=response.PHASE_VOTING, member=cluster.Member(name="n9", voter=True))

    def _ListKeys(self, request, context):
        for response in self._Scan(request, context):
            keys = [record.key for record in response.records]
            yield state.ListKeysResponse(keys=keys, served_at=response.served_at)

    def _Scan(self, request, context):
        self._check_reader(request)
        shared_state = self.owner.state
        at = self._point(request)
        records = shared_state.live(request.namespace, request.agent_id, request.prefix, at)
        for start in range(0, max(len(records), 1), CHUNK_ROWS_MAX):
            yield state.ScanResponse(records=records[start : start + CHUNK_ROWS_MAX], served_at=at)

    def _ListAgents(self, request, context):
        self._check_leader(request.consistency)
        agents = sorted({location[1] for location in self.owner.state.records})
        yield state.ListAgentsResponse(agents=[state.Agent(agent_id=agent) for agent in agents])

    def _ListNamespaces(self, request, context):
        self._check_leader(request.consistency)
        namespaces = sorted({location[0] for location in self.owner.state.records})
        yield state.ListNamespacesResponse(namespaces=namespaces)

    def _Replay(self, request, context):
        self._check_leader(request.consistency)
        shared_state = self.owner.state
        start = request.start.commit_ts if request.HasField("start") else 1
        end = request.end.commit_ts if request.HasField("end") else shared_state.commit_ts
        events = list(shared_state.events_in(request.namespace, request.agent_id, start, end))
        events = events[-request.last :] if request.last else events
        events = events[: request.limit] if request.limit else events
        for event in events:
            yield state.ReplayResponse(events=[event], served_at=event.commit_ts)
        yield state.ReplayResponse(served_at=end)
        if request.follow:
            yield from self._follow(request, max(start, end + 1), context)

    def _follow(self, request, start, context):
        shared_state = self.owner.state
        while context.is_active() and not self._stopping.is_set():
            self._check_leader(request.consistency)
            with shared_state.committed:
                if shared_state.commit_ts < start:
                    shared_state.committed.wait(0.05)
                end = shared_state.commit_ts
            for event in shared_state.events_in(request.namespace, request.agent_id, start, end):
                yield state.ReplayResponse(events=[event], served_at=event.commit_ts)
            start = max(start, end + 1)


class FakeCluster:
    """Fake nodes with one leader and one shared state."""

    def __init__(self, count=3):
        self.state = ToyState()
        self.leader = None
        self.term = 1
        self.cluster_id = "first"
        self.removed = []
        self.lost = []
        """Addresses of unreachable members."""
        self.followers_serve_reads = False
        self.get_many_keys_max = 1024
        self.nodes = [FakeNode(self, f"n{number}") for number in range(1, count + 1)]
        self.leader = self.nodes[0]

    @property
    def url(self):
        return ",".join(node.address for node in self.nodes)

    def elect(self, node):
        """Make the node the leader of a new term, or leave the cluster leaderless if None."""
        self.leader = node
        self.term += 1

    def stop(self):
        for node in self.nodes:
            node.stop()


class _Handlers(grpc.GenericRpcHandler):
    def __init__(self, node):
        self._node = node
        self._methods = {
            method.path: method
            for service in (STATE_SERVICE, HISTORY_SERVICE, CLUSTER_SERVICE)
            for method in methods(service).values()
        }

    def service(self, handler_call_details):
        method = self._methods.get(handler_call_details.method)
        if method is None:
            return None
        if method.client_streaming:
            return grpc.stream_stream_rpc_method_handler(
                self._node.handle_exchange,
                request_deserializer=method.request.FromString,
                response_serializer=method.response.SerializeToString,
            )
        make_handler, handle = (
            (grpc.unary_stream_rpc_method_handler, self._node.handle_stream)
            if method.server_streaming
            else (grpc.unary_unary_rpc_method_handler, self._node.handle_unary)
        )
        return make_handler(
            lambda request, context: handle(method.name, request, context),
            request_deserializer=method.request.FromString,
            response_serializer=method.response.SerializeToString,
        )


def _code_of(details):
    return CODES.get(details.reason, grpc.StatusCode.UNAVAILABLE)


def _abort(context, details):
    context.set_trailing_metadata((("statehouse-error-bin", details.SerializeToString()),))
    context.abort(_code_of(details), details.message)
