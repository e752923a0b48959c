"""Makes one attempt of a call at one node."""

from __future__ import annotations

import math
import threading
import time
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, NamedTuple, TypeVar

import grpc
from statehouse_proto.services import CLUSTER_SERVICE, methods
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse._transport import forked_process, status_codes
from statehouse._transport.failure import Certainty, FailedAttempt
from statehouse._transport.framing import ExchangeClosed, ReplyLost, TooLargeForExchange
from statehouse.errors import NotAuthenticatedError, StatehouseError
from statehouse.limits import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable

    from statehouse_proto.services import Method

    from statehouse.config import Credentials


OPTIONS: Final = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", 2 * MESSAGE_BYTES_MAX),
    # Error details travel in headers, and conflicts may name many keys.
    ("grpc.max_metadata_size", 64 * 1024),
    # While calls are under way, a silent node is noticed within 10 s. Nodes refuse more pings.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Without it, gRPC waits a minute for the answer to a ping.
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    # Reconnect quickly: session/endpoints.py spaces the attempts.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Only session/retry.py knows what may be repeated.
    ("grpc.enable_retries", 0),
    # Two clients of one process share nothing.
    ("grpc.use_local_subchannel_pool", 1),
    # Nodes are reached directly, whatever proxy the environment names for the web.
    ("grpc.enable_http_proxy", 0),
)

CONNECT_TIMEOUT_S: Final = 1.5

CONNECTED_S: Final = 1.0
"""After this long without a call, the next one first asks whether this is still the same cluster.
gRPC connects again without a word, and `statehoused recover` may have made another one meanwhile.
"""

_STATUS: Final = methods(CLUSTER_SERVICE)["Status"]


def channel_credentials(credentials: Credentials | None) -> grpc.ChannelCredentials | None:
    """What gRPC encrypts with; None: nothing is encrypted."""
    if credentials is None:
        return None
    texts = credentials.ca, credentials.key, credentials.certificate
    return grpc.ssl_channel_credentials(*[text.encode() or None for text in texts])


def open_channel(kind: Any, address: str, credentials: grpc.ChannelCredentials | None) -> Any:
    """A channel of `grpc` or of `grpc.aio`."""
    if credentials is None:
        return kind.insecure_channel(address, options=OPTIONS)
    return kind.secure_channel(address, credentials, options=OPTIONS)


Metadata = tuple[tuple[str, str], ...] | None


def metadata_of(credentials: Credentials | None) -> Metadata:
    """What goes with each call. gRPC has a way of its own for tokens, which costs 180 us a call."""
    token = credentials.token if credentials else ""
    return (("authorization", f"Bearer {token}"),) if token else None


class CallSpec(NamedTuple):
    """A method, and what must hold before it is called."""

    method: Method
    probe: bool
    """Test the connection even if it is known to be up: the node may have died meanwhile."""
    exchange_field: str | None
    """The field of an exchange's messages that carries the call; None: it needs its own RPC."""


class NodeChannel:
    """The gRPC channel to one node."""

    def __init__(self, address: str, grpc_channel: Any) -> None:
        self.address = address
        self.grpc_channel = grpc_channel
        self.metadata: Metadata = None
        self.used_s = -math.inf
        """When a call last ended, also by a time-out; minus infinity after the connection broke."""
        self.has_exchange = True
        """False: the node does not know the method Exchange."""
        self._callables: dict[str, Any] = {}

    def is_connected(self, now_s: float) -> bool:
        """Whether the connection was in use within CONNECTED_S, and has not broken."""
        return now_s - self.used_s < CONNECTED_S

    def call_on_exchange(self, field: str, request: Any, timeout_s: float) -> Awaitable[Any]:
        """The Reply to a call on the exchange; raises as `Exchange.call`."""
        raise NotImplementedError

    def call_alone(self, method: Method, request: Any, timeout_s: float) -> Awaitable[Any]:
        """The response to a unary call in an RPC of its own; raises grpc.RpcError."""
        raise NotImplementedError

    def callable_of(self, method: Method) -> Any:
        """gRPC's callable for the method."""
        bound = self._callables.get(method.path)
        if bound is None:
            grpc_channel = self.grpc_channel
            make = (
                grpc_channel.unary_stream if method.server_streaming else grpc_channel.unary_unary
            )
            bound = self._callables[method.path] = make(
                method.path,
                request_serializer=_serialized,
                response_deserializer=method.response.FromString,
            )
        return bound


C = TypeVar("C", bound=NodeChannel)


class ChannelPool(Generic[C]):
    """The channels of one client; thread-safe."""

    client: ClassVar[str]
    """The name of the client's class, for errors."""

    def __init__(self, credentials: Credentials | None) -> None:
        self._lock = threading.Lock()
        self._credentials = credentials
        self._grpc_credentials = channel_credentials(credentials)
        self._channels: dict[str, C] = {}
        self._retired: list[C] = []
        """With the credentials from before: calls may be under way there."""
        self._closed = False
        self.cluster_id = ""
        """The cluster that this client belongs to; empty before a node has told."""
        self._first_address = ""
        self.is_bound = False
        """Whether only that cluster will do: it had a leader, or something was taken from it.

        Before that, one with a leader replaces it: the first node may be left over from a cluster
        that was recovered elsewhere.
        """

    async def call(self, address: str, spec: CallSpec, request: Any, timeout_s: float) -> Any:
        """One attempt of a unary call; raises FailedAttempt."""
        channel = self._channels.get(address) or self.channel(address)
        now_s = time.monotonic()
        deadline_s = now_s + timeout_s
        method, probe, field = spec
        try:
            if probe or not channel.is_connected(now_s):
                channel = await self.connect(address, timeout_s)
                timeout_s = _remaining_s(deadline_s)
            while field is not None and channel.has_exchange:
                try:
                    reply = await channel.call_on_exchange(field, request, timeout_s)
                except ExchangeClosed:
                    timeout_s = _remaining_s(deadline_s)
                    continue
                except TooLargeForExchange:
                    break
                except TimeoutError:
                    # An overloaded node must not be asked more than before.
                    channel.used_s = time.monotonic()
                    raise status_codes.timed_out(channel.address) from None
                except ReplyLost as error:
                    if not error.unknown_method:
                        raise self._lost(channel, error) from None
                    channel.has_exchange = False
                    break
                if reply.HasField("error"):
                    raise status_codes.exchange_failure(reply.error, reply.code, channel.address)
                channel.used_s = time.monotonic()
                return getattr(reply, field)
            response = await channel.call_alone(method, request, _remaining_s(deadline_s))
        except grpc.RpcError as error:
            raise self.failure(channel, error) from None
        except (ValueError, grpc.aio.UsageError) as error:
            raise self.closed_while_used(error) from None
        channel.used_s = time.monotonic()
        return response

    async def stream(
        self, address: str, spec: CallSpec, request: Any, timeout_s: float | None
    ) -> AsyncGenerator[Any, None]:
        """The messages of one attempt of a streamed call, which fails after `timeout_s`."""
        channel = self.channel(address)
        try:
            if spec.probe or not channel.is_connected(time.monotonic()):
                # Else a stream that cannot connect would end as one that was not answered.
                channel = await self.connect(address, CONNECT_TIMEOUT_S)
            start = channel.callable_of(spec.method)
            call = start(request, timeout=timeout_s, metadata=channel.metadata)
        except (ValueError, grpc.aio.UsageError) as error:
            raise self.closed_while_used(error) from None
        try:
            while (message := await self.read(call)) is not None:
                channel.used_s = time.monotonic()
                yield message
        except grpc.RpcError as error:
            raise self.failure(channel, error) from None
        finally:
            if not forked_process.is_lost():
                call.cancel()

    def read(self, call: Any) -> Awaitable[Any]:
        """The next message of a streamed call, None at its end; raises grpc.RpcError."""
        raise NotImplementedError

    def sleep(self, wait_s: float) -> Awaitable[None]:
        """Waits as calls do: a blocking transport never suspends."""
        raise NotImplementedError

    def open(self, address: str, credentials: grpc.ChannelCredentials | None) -> C:
        """A new channel to this node."""
        raise NotImplementedError

    def end(self, channel: C) -> Awaitable[None]:
        """Closes a channel; calls under way fail."""
        raise NotImplementedError

    async def connect(self, address: str, timeout_s: float) -> C:
        """The channel to this node, with the credentials as they are now.

        Proves by a Status call that the connection is up and leads to the cluster that this client
        began with; raises FailedAttempt if not. gRPC's own connectivity watch polls from a thread
        that fails loudly when the channel is closed meanwhile.
        """
        await self._renew()
        channel = self.channel(address)
        self._recognize(channel, await self._status(channel, timeout_s))
        channel.used_s = time.monotonic()
        return channel

    async def status(self, address: str, timeout_s: float) -> cluster.StatusResponse:
        """What a node says of itself, whatever its cluster is; raises FailedAttempt."""
        await self._renew()
        try:
            return await self._status(self.channel(address), timeout_s)
        except (ValueError, grpc.aio.UsageError) as error:
            raise self.closed_while_used(error) from None

    async def _status(self, channel: C, timeout_s: float) -> cluster.StatusResponse:
        try:
            status: cluster.StatusResponse = await channel.call_alone(
                _STATUS, cluster.StatusRequest(), timeout_s
            )
        except grpc.RpcError as error:
            failure = self.failure(channel, error)
            if failure.broken or failure.timed_out:
                details = status_codes.details_of(error)
                failure = status_codes.not_connected(
                    channel.address, details, timed_out=failure.timed_out
                )
            # It answered, but not whose node it is, and the call itself was not sent.
            channel.used_s = -math.inf
            failure.certainty = Certainty.ATTEMPT
            raise failure from None
        return status

    def _recognize(self, channel: C, status: cluster.StatusResponse) -> None:
        """Raises FailedAttempt if the node belongs to another cluster than this client."""
        with self._lock:
            if not self.cluster_id:
                self.cluster_id, self._first_address = status.cluster_id, channel.address
            elif status.cluster_id not in ("", self.cluster_id):
                if self.is_bound or not status.leader_name:
                    raise status_codes.other_cluster(
                        channel.address, status, self._first_address, self.cluster_id
                    )
                self.cluster_id, self._first_address = status.cluster_id, channel.address
                # The others were connected to without this knowledge.
                self._retired += [old for old in self._channels.values() if old is not channel]
                self._channels = {channel.address: channel}
            self.is_bound = self.is_bound or bool(status.leader_name)

    async def _renew(self) -> None:
        """Leaves the channels if the credentials have changed, which gRPC takes for new ones only.

        Calls under way there go on. Only when the credentials change once more are they ended.
        """
        if self._credentials is None:
            return
        renewed = self._credentials.renewed()
        with self._lock:
            # Equal are also those that another thread has just read from the same file.
            if renewed == self._credentials or self._closed:
                return
            self._credentials = renewed
            self._grpc_credentials = channel_credentials(renewed)
            old, self._retired = self._retired, list(self._channels.values())
            self._channels.clear()
        for channel in old:
            await self.end(channel)

    def doubt(self, address: str) -> None:
        """Lets the next call there prove the connection first."""
        if (channel := self._channels.get(address)) is not None:
            channel.used_s = -math.inf

    def failure(self, channel: C, error: grpc.RpcError) -> FailedAttempt:
        """The error to raise for one of gRPC's on this channel."""
        if self._closed:
            return self.client_closed(Certainty.NONE)
        failure = status_codes.rpc_failure(error, channel.address)
        if not failure.broken:
            channel.used_s = time.monotonic()
            if self._credentials is not None and isinstance(failure.error, NotAuthenticatedError):
                # The file may have another token by now.
                channel.used_s = -math.inf
                failure.retry = metadata_of(self._credentials.renewed()) != channel.metadata
            return failure
        channel.used_s = -math.inf
        # The node may come back in another version.
        channel.has_exchange = True
        return failure

    def _lost(self, channel: C, error: ReplyLost) -> FailedAttempt:
        if error.error is not None:
            return self.failure(channel, error.error)
        if self._closed:
            return self.client_closed(Certainty.NONE)
        channel.used_s = -math.inf
        return status_codes.stream_ended(channel.address)

    def closed_while_used(self, error: Exception) -> Exception:
        """gRPC refuses calls on a closed channel with errors other than RpcError."""
        return self.client_closed(Certainty.NONE) if self._closed else error

    def channel(self, address: str) -> C:
        """The channel to this node, opened when first needed."""
        channel = self._channels.get(address)
        if channel is not None:
            return channel
        forked_process.check()
        forked_process.opened(self)
        with self._lock:
            if self._closed:
                forked_process.closed(self)
                raise self.client_closed(Certainty.ATTEMPT)
            channel = self._channels.get(address)
            if channel is None:
                channel = self.open(address, self._grpc_credentials)
                channel.metadata = metadata_of(self._credentials)
                self._channels[address] = channel
            return channel

    def take_all(self) -> list[C]:
        """The channels, to be closed; later calls are refused."""
        with self._lock:
            self._closed = True
            channels = [*self._channels.values(), *self._retired]
            self._channels.clear()
            self._retired.clear()
        return channels

    def client_closed(self, certainty: Certainty) -> FailedAttempt:
        """The failure of a call on a closed client; certainty: whether it may have been sent."""
        error = StatehouseError(f"this client is closed; create a new {self.client}()")
        return FailedAttempt(error, False, certainty)


def _serialized(request: Any) -> bytes:
    encoded: bytes = request if isinstance(request, bytes) else request.SerializeToString()
    return encoded


def _remaining_s(deadline_s: float) -> float:
    return max(deadline_s - time.monotonic(), 0.001)
