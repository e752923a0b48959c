"""Forwards v2 calls to the leader or to another member, so that one reachable node is enough.

Messages are relayed as bytes, one at a time, so HTTP/2 flow control reaches from the client to the
serving node. That node authorizes the call and charges the caller's quotas. A call is forwarded at
most once and never retried here. An error that means "nothing was done" is reported only if the
serving node sent it, or before anything was sent. See docs/design/requests.md#forwarding.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError
from statehouse_cluster.interfaces import MemberStatus
from statehouse_proto import routing
from statehouse_proto.services import CLUSTER_SERVICE, V1_SERVICE, methods
from statehouse_proto.v2 import common_pb2, state_pb2

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError, invalid_argument
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.auth.identity import Context, header_of
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.backpressure import sockets
from statehouse_server.rpc.backpressure.request_budget import RequestBudget
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.channels import Channels, details_in, leader_of
from statehouse_server.rpc.method_spec import MethodSpec
from statehouse_server.rpc.wire import status_codes
from statehouse_server.rpc.wire.requests import decoded
from statehouse_server.status import Phase
from statehouse_server.ticks import TICK_S

SWEEP_INTERVAL_S: Final = TICK_S
"""How often to call `sweep`."""

_FORMER_LEADER_GRACE_S: Final = 0.3
"""How long a former leader has to respond. If it is running, its own response is more precise."""
_SMALL_MESSAGE_BYTES: Final = 16 * 1024
"""Smaller requests are not limited here, so that large ones cannot crowd them out."""
_EOF: Final = grpc.aio.EOF  # type: ignore[attr-defined]  # stubs lack it

CLUSTER_METHODS: Final = frozenset(method.path for method in methods(CLUSTER_SERVICE).values())
_V1_METHODS: Final = frozenset(method.path for method in methods(V1_SERVICE).values())


class RelayedError(RequestError):
    """The gRPC status of a forwarded call, to be sent to the client unchanged.

    Without `details`, the hop failed: to the client that is the same as a broken connection.
    """

    def __init__(self, code: grpc.StatusCode, message: str, details: bytes | None = None) -> None:
        super().__init__(Reason.OUTCOME_UNKNOWN, message)
        self.code = code
        self.trailers = () if details is None else ((status_codes.DETAILS_KEY, details),)


@dataclass(slots=True, eq=False)
class _Hop:
    """A forwarded call in progress."""

    spec: MethodSpec
    member: MemberStatus
    follows_leader: bool
    """Whether the call ends when `member` is no longer the leader."""
    deadline: asyncio.Timeout
    """Expiring it ends the call."""
    call: Any = None

    def end_within(self, delay_s: float) -> None:
        if self.deadline.when() is None:
            self.deadline.reschedule(asyncio.get_running_loop().time() + delay_s)


class Forwarder:
    """Decides where each call is served, and relays those that are served elsewhere."""

    def __init__(
        self,
        backend: Backend,
        channels: Channels,
        request_budget: RequestBudget,
        response_budget: ResponseBudget,
    ) -> None:
        self._backend = backend
        self._channels = channels
        self._request_budget = request_budget
        self._response_budget = response_budget
        self._hops: set[_Hop] = set()
        self._held_bytes = 0
        self._uuid = ""

    def target(self, spec: MethodSpec, payload: bytes, context: Context) -> MemberStatus | None:
        """Return the member to forward the call to, or None to serve it here.

        Raises RequestError if no node can be chosen. Nothing has been done then.
        """
        route = header_of(context, routing.HEADER)
        if route == routing.LOCAL or spec.method.path in _V1_METHODS:
            return None
        if route.startswith(routing.FORWARDED):
            self._require_uuid(route.removeprefix(routing.FORWARDED))
            return None
        if route.startswith(routing.MEMBER):
            return self._member_at(route.removeprefix(routing.MEMBER))
        if route not in ("", routing.LEADER):
            raise invalid_argument(
                f"{routing.HEADER}: expected {routing.LOCAL}, {routing.LEADER} or "
                f"{routing.MEMBER}HOST:PORT"
            )
        if self._backend.is_leader():
            return None
        if not (route or _needs_leader(spec, payload)):
            return None
        if self._backend.phase is not Phase.SERVING or self._backend.leader() is None:
            # This raises the reason, unless this node has just become the leader.
            self._backend.require_leading()
            return None
        return leader_of(self._backend)

    def _require_uuid(self, uuid: str) -> None:
        self._uuid = self._uuid or self._backend.status().uuid
        if uuid != self._uuid:
            raise RequestError(
                Reason.NOT_READY, "the call was forwarded to the wrong node; nothing was done"
            )

    def _member_at(self, address: str) -> MemberStatus | None:
        """Only members qualify, so a client cannot make this node connect to other hosts."""
        status = self._backend.status()
        members = [member for member in status.members if member.member.client_address == address]
        if len(members) != 1:
            raise RequestError(
                Reason.NOT_READY,
                f"{status.name} knows {len(members)} members at {address[:300]}; each member needs "
                "its own advertised address",
            )
        return None if members[0].name == status.name else members[0]

    async def unary(
        self,
        member: MemberStatus,
        spec: MethodSpec,
        payload: bytes,
        context: Context,
        caller: Caller,
    ) -> bytes:
        """Forward a call and return its response. Raises RequestError."""
        with self._holding(payload):
            async with self._hop(member, spec, context, caller, payload) as hop:
                response: bytes = await hop.call.read()
                await hop.call.read()  # The end of the stream, or its error.
                return response

    async def stream(
        self,
        member: MemberStatus,
        spec: MethodSpec,
        payload: bytes,
        context: Context,
        caller: Caller,
    ) -> None:
        """Forward a call and send its responses to the client. Raises RequestError."""
        with self._holding(payload):
            async with self._hop(member, spec, context, caller, payload) as hop:
                while (message := await self._read(hop)) is not _EOF:
                    # The caller's certificate may have been revoked since the call began.
                    caller.recheck()
                    await self._response_budget.write(context, message, hop.deadline)

    async def exchange(
        self, member: MemberStatus, spec: MethodSpec, context: Context, caller: Caller
    ) -> None:
        """Relay an Exchange stream in both directions. Raises RequestError."""
        async with self._hop(member, spec, context, caller) as hop:
            failures: list[RequestError] = []
            sender = asyncio.create_task(self._send_calls(hop, context, caller, failures))
            try:
                while (message := await self._read(hop)) is not _EOF:
                    await self._response_budget.write(context, message, hop.deadline)
            finally:
                sender.cancel()
        # Raise only after all replies: the client fails every call that has none with this error.
        if failures:
            raise failures[0]

    async def _send_calls(
        self, hop: _Hop, context: Context, caller: Caller, failures: list[RequestError]
    ) -> None:
        client, load_name = context.peer(), load_name_of(context, caller)
        self._request_budget.record_delivery(client, b"")
        # If either stream has ended, `exchange` detects that as well.
        with suppress(grpc.aio.BaseError, grpc.RpcError, asyncio.InvalidStateError):
            try:
                while (payload := await context.read()) is not _EOF:
                    self._request_budget.record_delivery(client, payload, is_call=False)
                    caller.recheck()
                    self._count_calls(load_name, payload)
                    with self._holding(payload):
                        await hop.call.write(payload)
                    del payload  # The next message may never come.
            except RequestError as failure:
                failures.append(failure.with_traceback(None))
            await hop.call.done_writing()

    def _count_calls(self, load_name: str, payload: bytes) -> None:
        """Count the calls in a message of an Exchange, which the serving node does not count."""
        load, now_s = self._backend.counts.load, time.monotonic()
        with suppress(RequestError, DecodeError):  # The serving node rejects what is malformed.
            calls = decoded(state_pb2.EncodedExchangeRequest, payload).calls
            for call in calls[: limits.EXCHANGE_CALLS_MAX]:
                is_commit = state_pb2.CallKind.FromString(call).HasField("commit")
                load.count(load_name, is_commit, now_s)

    async def _read(self, hop: _Hop) -> Any:
        budget = self._response_budget
        try:
            await budget.wait_for_capacity()
            # Not read(): after a failed write it drops responses that have already arrived.
            message = await anext(aiter(hop.call), _EOF)
            # Any number of calls may have passed the check above before their messages arrived.
            is_large = message is not _EOF and len(message) > _SMALL_MESSAGE_BYTES
            if is_large and budget.account().unsent_bytes > 2 * limits.USER_UNSENT_BYTES_MAX:
                budget.require_share()
        except RequestError as failure:
            message = b""  # The traceback keeps this frame alive.
            if hop.spec.method.client_streaming or _changes_membership(hop.spec):
                raise _interrupted(hop.member, failure.message) from None
            raise
        return message

    @contextmanager
    def _holding(self, payload: bytes) -> Iterator[None]:
        """Bound the memory of requests that wait for the serving node."""
        size_bytes = len(payload) if len(payload) > _SMALL_MESSAGE_BYTES else 0
        if size_bytes and self._held_bytes + size_bytes > limits.QUEUE_BYTES_MAX:
            raise RequestError(
                Reason.OVERLOADED,
                "this node is forwarding too many large requests; nothing was written: try again",
            )
        self._held_bytes += size_bytes
        try:
            yield
        finally:
            self._held_bytes -= size_bytes

    @asynccontextmanager
    async def _hop(
        self,
        member: MemberStatus,
        spec: MethodSpec,
        context: Context,
        caller: Caller,
        payload: bytes | None = None,
    ) -> AsyncIterator[_Hop]:
        """Start the call with the client's identity and deadline, and cancel it on exit."""
        caller.recheck()
        is_addressed = header_of(context, routing.HEADER).startswith(routing.MEMBER)
        # A membership change may replace the leader, which then still sends the response.
        follows_leader = not is_addressed and not _changes_membership(spec)
        hop = _Hop(spec, member, follows_leader, asyncio.timeout(None))
        async with self._channels.connect(member, context.peer()) as channel:
            metadata = self._channels.metadata(member, caller.credentials())
            options: Any = {"timeout": context.time_remaining(), "metadata": metadata}
            # On the wire, a single response is the same as a stream of one.
            hop.call = (
                channel.stream_stream(spec.method.path, None, None)(**options)
                if payload is None
                else channel.unary_stream(spec.method.path, None, None)(payload, **options)
            )
            try:
                async with hop.deadline:
                    self._hops.add(hop)
                    yield hop
            except TimeoutError:
                raise _interrupted(member, "leader change, shutdown or stalled client") from None
            except grpc.aio.AioRpcError as error:
                raise _relayed(member, error) from None
            finally:
                self._hops.discard(hop)
                hop.call.cancel()

    def sweep(self) -> None:
        """End the calls to a former leader. A suspended process keeps its connections open."""
        leader = self._backend.leader()
        for hop in self._hops:
            if hop.follows_leader and (leader is None or leader.name != hop.member.name):
                hop.end_within(_FORMER_LEADER_GRACE_S)

    def end(self) -> None:
        """End the forwarded `Exchange` streams, which would otherwise delay a shutdown."""
        for hop in self._hops:
            if hop.spec.method.client_streaming:
                hop.end_within(0)


def load_name_of(context: Context, caller: Caller) -> str:
    """The name under which this node counts a call: its user, or else its host.

    It is empty if a peer has sent the call, because only the node that the client called counts it.
    """
    if header_of(context, routing.HEADER).startswith(routing.FORWARDED):
        return ""
    return caller.user or sockets.host_of(context.peer())


def _changes_membership(spec: MethodSpec) -> bool:
    return spec.leader_only and spec.method.path in CLUSTER_METHODS


def _needs_leader(spec: MethodSpec, payload: bytes) -> bool:
    method = spec.method
    if spec.leader_only:
        # An exchange may also carry reads that a follower can serve.
        return not method.client_streaming
    if "consistency" not in method.request.DESCRIPTOR.fields_by_name:
        return False
    request = decoded(method.request, payload)
    is_stale = request.consistency == common_pb2.CONSISTENCY_STALE
    return not (is_stale or getattr(request, "allow_follower", False))


def _relayed(member: MemberStatus, error: grpc.aio.AioRpcError) -> RequestError:
    """The error to send to the client for an error of the forwarded call."""
    code, text, details = error.code(), error.details() or "", details_in(error)
    failure = status_codes.failure_from_wire(code, text, details)
    if failure is not None and failure.reason in (Reason.NOT_LEADER, Reason.REMOVED):
        return no_longer_leader()
    if details is None and code not in (
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.UNIMPLEMENTED,
    ):
        return _interrupted(member, code.name)
    return RelayedError(code, text, details)


def no_longer_leader() -> RequestError:
    """Replaces NOT_LEADER for a client that relies on forwarding, and cannot follow a redirect."""
    return RequestError(Reason.NO_LEADER, "the leader has changed; nothing was done: try again")


def _interrupted(member: MemberStatus, cause: str) -> RelayedError:
    return RelayedError(
        grpc.StatusCode.UNAVAILABLE,
        f"the call was forwarded to {member.name} and interrupted ({cause}); it may or may not "
        "have taken effect",
    )
