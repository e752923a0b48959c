"""The gRPC channels of a client, and single attempts of calls on them."""

import math
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar

import grpc
from statehouse_proto import anonymous
from statehouse_proto.services import CLUSTER_SERVICE, Method, methods
from statehouse_proto.v2 import cluster_pb2 as cluster

from statehouse._client.transport import (
    certificate_problems,
    forked_process,
    grpc_setup,
    node_version,
    routes,
    signal_safety,
    status_codes,
)
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse._client.transport.fast_path.dialer import Dialer
from statehouse._client.transport.framing import ExchangeClosed, ReplyLost, TooLargeForExchange
from statehouse._client.transport.idle_timeouts import IdleTimeouts, IdleTimer, Timer
from statehouse.config import Credentials
from statehouse.errors import NotAuthenticatedError, StatehouseError
from statehouse.limits import MESSAGE_BYTES_MAX, STREAM_MESSAGE_BYTES_MAX

OPTIONS: Final = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", STREAM_MESSAGE_BYTES_MAX),
    # Error details travel in headers, and conflicts may name many keys.
    ("grpc.max_metadata_size", 64 * 1024),
    # Detect a silent node within 10 s while calls are in flight. Nodes reject faster pings.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Without this, gRPC waits a minute for a ping to be acknowledged.
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    # Reconnect quickly, because _client/session/endpoints.py already backs off.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # A restarted container has a new IP address. By default, gRPC looks for it after 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 500),
    # Only _client/session/retry.py knows which calls are safe to retry.
    ("grpc.enable_retries", 0),
    # Two clients of one process share nothing.
    ("grpc.use_local_subchannel_pool", 1),
    # Ignore HTTP proxies configured in the environment.
    ("grpc.enable_http_proxy", 0),
)

CONNECT_TIMEOUT_S: Final = 1.5
"""The time to connect to a node and check it. Doubles whenever that node proves to be slower."""
CONNECT_TIMEOUT_MAX_S: Final = 12.0

_HANDSHAKE_FRACTION: Final = 2 / 3
"""gRPC gives up after this fraction of the connect timeout, so that it can report the reason."""

CONNECTED_S: Final = 1.0
"""After this much idle time, the next call first checks the node's cluster id. gRPC reconnects
silently, and `statehoused recover` may have replaced the cluster in the meantime. Calls on an open
`Exchange` stream, which multiplexes calls, need no check.
"""

KEEP_CONNECTED_S: Final = 600.0
"""How often a client on the fast path checks the node over gRPC. After 30 minutes without a call,
gRPC would disconnect, and later reconnect unchecked to wherever the address leads by then.
"""

REDIAL_S: Final = 0.5
"""The minimum age of a connection that is replaced in order to reach another node."""

ABANDONED_MAX: Final = 3
"""How many replaced connections stay open, so that their calls in flight can complete."""

FAST_BYTES_PER_S: Final = 20_000_000
"""A link counts as fast once a large reply has arrived at this rate. Large replies then stay on the
exchange, which halves their latency. At this rate, 30 MB arrive within an attempt's 1.5 s.
"""

LARGE_REPLIES_MAX: Final = 6
"""How many large replies a client downloads from a node at a time. More would only share the link,
and a node disconnects a user who leaves more than 8 MiB unread for two seconds.
"""

_DNS_ERRORS: Final = ("DNS resolution failed", "errors resolving")
"""How different releases of gRPC report a name that does not resolve."""

_STATUS_METHOD: Final = methods(CLUSTER_SERVICE)["Status"]


def channel_credentials(credentials: Credentials | None) -> grpc.ChannelCredentials | None:
    """Return gRPC's TLS credentials, or None for plaintext."""
    if credentials is None:
        return None
    ca = credentials.ca.encode() or None
    if not credentials.certificate:
        return grpc.ssl_channel_credentials(ca, anonymous.KEY, anonymous.CERTIFICATE)
    key = credentials.key.encode() or None
    return grpc.ssl_channel_credentials(ca, key, credentials.certificate.encode())


def open_channel(
    grpc_module: Any,
    route: str,
    credentials: grpc.ChannelCredentials | None,
    connect_timeout_s: float,
) -> Any:
    """Open a channel. `grpc_module` is the module `grpc` or `grpc.aio`."""
    if grpc_module is grpc.aio and grpc_setup.has_gevent():
        raise StatehouseError("gRPC cannot use asyncio under gevent; use Statehouse() instead")
    address = routes.address_of(route)
    # Despite its name, this option is the timeout of a connection attempt.
    handshake_ms = round(1000 * _HANDSHAKE_FRACTION * connect_timeout_s)
    options = (*OPTIONS, ("grpc.min_reconnect_backoff_ms", handshake_ms))
    with grpc_setup.opening_channel():
        if credentials is None:
            return grpc_module.insecure_channel(address, options=options)
        return grpc_module.secure_channel(address, credentials, options=options)


Metadata = tuple[tuple[str, str], ...] | None


def metadata_of(credentials: Credentials | None) -> Metadata:
    """Return the metadata for each call. gRPC's own call credentials cost 180 us per call."""
    token = credentials.token if credentials else ""
    return (("authorization", f"Bearer {token}"),) if token else None


class CallSpec(NamedTuple):
    """A method and how to call it."""

    method: Method
    probe: bool
    """Test the connection even if it is known to be up: the node may have died meanwhile."""
    exchange_field: str | None
    """The exchange field that carries the call, or None if it needs its own RPC."""
    may_be_large: bool = False
    """Whether this unary method returns values, so that its reply may take long to arrive."""


class NodeChannel:
    """The gRPC channel to one node. `address` may be any route: see routes.py."""

    def __init__(self, address: str, grpc_channel: Any) -> None:
        self.address = address
        self.grpc_channel = grpc_channel
        self.fast_path: Dialer[Any] = Dialer(address)
        """Subclasses replace it with one that can start their kind of exchange."""
        self.credentials: Credentials | None = None
        self.authorization: Metadata = None
        self.metadata: Metadata = None
        """The headers of each call: `authorization` and the route."""
        self.opened_s = self._kept_connected_s = time.monotonic()
        self.may_be_balanced = True
        """Whether a new connection to the same address might lead to another node."""
        self.used_s = -math.inf
        """When a call last completed or timed out. Minus infinity after the connection broke."""
        self.is_identified = False
        """Whether the last check returned a cluster id. A node has none before it is a member."""
        self.is_unresolved = False
        """Whether the last check failed in DNS. gRPC then backs off for up to two minutes."""
        self.is_fast = False
        """Whether a large reply has arrived quickly since a call on the exchange last timed out."""
        self._exchange: Any = None
        self._callables: dict[str, Any] = {}

    def is_connected(self, now_s: float) -> bool:
        """Return whether the connection was used within CONNECTED_S and has not broken."""
        return self.is_identified and now_s - self.used_s < CONNECTED_S

    def take_periodic_check(self, now_s: float) -> bool:
        """Return True once per KEEP_CONNECTED_S while the fast path is in use."""
        if now_s < self._kept_connected_s + KEEP_CONNECTED_S or self.fast_path.usable() is None:
            return False
        self._kept_connected_s = now_s
        return True

    def preferred_exchange(self) -> Any:
        """Return the exchange for the next call. It may be None, or have ended."""
        fast, on_grpc = self.fast_path.for_call(), self._exchange
        if fast is None:
            return on_grpc
        if on_grpc is not None and not on_grpc.ended:
            # Each open stream counts against `user_calls_max`.
            on_grpc.end_if_idle()
        return fast

    def has_open_exchange(self) -> bool:
        """Return whether an `Exchange` stream is open. Unlike a channel, it never reconnects."""
        exchange = self.fast_path.usable() or self._exchange
        return exchange is not None and not exchange.ended

    def take_members_checksum(self) -> int:
        """Return the checksum that the exchange has received since the last call, or 0."""
        exchange = self.fast_path.usable() or self._exchange
        if exchange is None or exchange.ended:
            return 0
        checksum: int = exchange.members_checksum
        exchange.members_checksum = 0
        return checksum

    def call_on_exchange(
        self, field: str, request: Any, timeout_s: float, limit_s: float
    ) -> Awaitable[Any]:
        """Make a call on the exchange. Returns and raises like `AsyncExchange.call`."""
        raise NotImplementedError

    def call_unary(self, method: Method, request: Any, timeout_s: float) -> Awaitable[Any]:
        """Make a unary call in its own RPC. Raises grpc.RpcError."""
        raise NotImplementedError

    def call_for_large_reply(
        self, method: Method, request: Any, deadline_s: float
    ) -> Awaitable[Any]:
        """Like `call_unary`, but at most LARGE_REPLIES_MAX such calls run at a time.

        Raises FailedAttempt if the monotonic `deadline_s` passes before the call's turn.
        """
        raise NotImplementedError

    async def download(self, method: Method, request: Any, deadline_s: float) -> Any:
        """Make a call with a large reply, and learn from it whether the link is fast."""
        started_s = time.monotonic()
        response = await self.call_for_large_reply(method, request, deadline_s)
        elapsed_s = time.monotonic() - started_s
        self.is_fast = self.is_fast or response.ByteSize() >= FAST_BYTES_PER_S * elapsed_s
        return response

    def call_streaming(self, method: Method, request: Any, timeout_s: float | None) -> Any:
        """Return a streaming call, which has `cancel` and is read with `ChannelPool.read`."""
        return self.callable_of(method)(request, timeout=timeout_s, metadata=self.metadata)

    def callable_of(self, method: Method) -> Any:
        """Return gRPC's callable for the method."""
        rpc = self._callables.get(method.path)
        if rpc is None:
            grpc_channel = self.grpc_channel
            factory = (
                grpc_channel.unary_stream if method.server_streaming else grpc_channel.unary_unary
            )
            rpc = self._callables[method.path] = factory(
                method.path,
                request_serializer=_serialized,
                response_deserializer=method.response.FromString,
            )
        return rpc


C = TypeVar("C", bound=NodeChannel)


class ChannelPool(Generic[C]):
    """The channels of one client; thread-safe."""

    client: ClassVar[str]
    """The name of the client's class, for errors."""
    has_exchange: ClassVar[bool] = True

    def __init__(self, credentials: Credentials | None, *, fast_path: bool = True) -> None:
        self._lock = threading.Lock()
        self._uses_fast_path = fast_path
        self._credentials = credentials
        self._grpc_credentials = channel_credentials(credentials)
        self._channels: dict[str, C] = {}
        self._retired: list[C] = []
        """Channels that take no new calls, but may still have calls in flight."""
        self._abandoned: list[C] = []
        """Channels that `redial` has replaced, which may also have calls in flight."""
        self._connect_timeouts_s: dict[str, float] = {}
        """By address, for the nodes that were too slow since they last responded."""
        self._closed = False
        self.cluster_id = ""
        """The id of this client's cluster, or empty until a node has responded."""
        self._first_address = ""
        self.is_cluster_pinned = False
        """Whether the client is pinned to that cluster: it had a leader, or served data.

        Until then, a cluster with a leader replaces it, because the first node may be left over
        from a cluster that was recovered elsewhere.
        """

    async def call(
        self, address: str, spec: CallSpec, request: Any, timeout_s: float, deadline_s: float = 0.0
    ) -> Any:
        """Make one attempt of a call with a single response. Raises FailedAttempt.

        While it is queued behind other calls that make progress, or waits for a large reply, the
        attempt may exceed `timeout_s`, but not the monotonic `deadline_s`.

        For a streaming method, returns None unless the exchange can carry the whole result.
        """
        channel = self._channels.get(address) or self.channel(address)
        now_s = time.monotonic()
        deadline_s = deadline_s or now_s + timeout_s
        limit_s = max(deadline_s - now_s, timeout_s)
        method, probe, field, may_be_large = spec
        probe = probe or channel.take_periodic_check(now_s)
        try:
            if probe or not (
                channel.is_connected(now_s) or (field and await self._is_checked(channel))
            ):
                connect = self.connect if probe else partial(self.reconnect, limit_s=limit_s)
                channel = await connect(address, timeout_s)
                limit_s = remaining_s(deadline_s)
            if field is not None:
                reply = await self._exchange(
                    channel, field, request, timeout_s, limit_s, deadline_s
                )
                if reply is not None and reply.HasField(field):
                    if not self.cluster_id:
                        await self._learn_cluster(address, timeout_s)
                    return getattr(reply, field)
            if method.server_streaming:
                return None
            timeout_s = min(timeout_s, remaining_s(deadline_s))
            if may_be_large:
                # A retry would start the download again. Keepalive pings detect a dead node.
                response = await channel.download(method, request, deadline_s)
            else:
                response = await channel.call_unary(method, request, timeout_s)
        except grpc.RpcError as error:
            raise await self.failure(channel, error) from None
        except (ValueError, grpc.aio.UsageError) as error:
            raise self.closed_during_call(error) from None
        channel.used_s = time.monotonic()
        if not self.cluster_id:
            await self._learn_cluster(address, timeout_s)
        return response

    async def _exchange(
        self,
        channel: C,
        field: str,
        request: Any,
        timeout_s: float,
        limit_s: float,
        deadline_s: float,
    ) -> Any:
        """Send a call on the exchange, and return the reply. Raises FailedAttempt.

        If the request is too large, returns None, and if the response is, a reply without it. The
        caller then makes an ordinary gRPC call.
        """
        while True:
            try:
                reply = await channel.call_on_exchange(
                    field, request, min(timeout_s, limit_s), limit_s
                )
            except ExchangeClosed:
                # The call was not sent, so it is safe to repeat on a new exchange.
                limit_s = remaining_s(deadline_s)
                continue
            except TooLargeForExchange:
                return None
            except TimeoutError as error:
                signal_safety.reraise_if_from_handler(error)
                # Skip the next probe, which would add load to an overloaded node.
                channel.used_s = time.monotonic()
                channel.is_fast = False
                raise status_codes.timed_out(channel.address) from None
            except ReplyLost as error:
                raise await self._reply_lost(channel, error) from None
            if reply.HasField("error"):
                raise status_codes.exchange_failure(reply.error, reply.code, channel.address)
            channel.used_s = time.monotonic()
            return reply

    async def _learn_cluster(self, address: str, timeout_s: float) -> None:
        """Check the node again: its cluster may have formed between the check and the call."""
        # The call has succeeded, and the next one repeats the check.
        with suppress(FailedAttempt, ValueError, grpc.aio.UsageError):
            await self.connect(address, timeout_s)

    async def stream(
        self,
        address: str,
        spec: CallSpec,
        request: Any,
        timeout_s: float | None,
        idle_timeouts: IdleTimeouts | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the messages of one attempt of a streaming call.

        It times out after `timeout_s`, or if the wait for a message exceeds `idle_timeouts`.
        """
        channel = self.channel(address)
        try:
            if spec.probe or not channel.is_connected(time.monotonic()):
                # Otherwise a connection failure would look like an unanswered stream.
                limit_s = (
                    idle_timeouts.first_s if idle_timeouts else timeout_s or CONNECT_TIMEOUT_MAX_S
                )
                connect = self.connect if spec.probe else partial(self.reconnect, limit_s=limit_s)
                channel = await connect(address, min(limit_s, self.connect_timeout_s(address)))
            call = channel.call_streaming(spec.method, request, timeout_s)
        except (ValueError, grpc.aio.UsageError) as error:
            raise self.closed_during_call(error) from None
        timer = (
            None
            if idle_timeouts is None
            else IdleTimer(idle_timeouts, self.call_later, call.cancel)
        )
        try:
            while (message := await self.read(call)) is not None:
                channel.used_s = time.monotonic()
                if timer is not None:
                    timer.pause()
                    if interval_ms := getattr(message, "progress_interval_ms", 0):
                        timer.expect_every(interval_ms / 1000)
                yield message
                if timer is not None:
                    timer.resume()
        except (grpc.RpcError, FailedAttempt) as error:
            if timer is not None and timer.has_expired:
                raise status_codes.timed_out(channel.address, broken=timer.is_overdue) from None
            raise (
                await self.failure(channel, error) if isinstance(error, grpc.RpcError) else error
            ) from None
        except ValueError as error:  # A blocking call starts at its first read.
            raise self.closed_during_call(error) from None
        finally:
            if not forked_process.is_grpc_unusable():
                if timer is not None:
                    timer.stop()
                call.cancel()

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        """Schedule a callback that runs even while a read is waiting."""
        raise NotImplementedError

    def read(self, call: Any) -> Awaitable[Any]:
        """Return a stream's next message, or None at its end. Raises grpc.RpcError."""
        raise NotImplementedError

    def sleep(self, wait_s: float) -> Awaitable[None]:
        """Sleep. A blocking transport blocks the thread instead of suspending."""
        raise NotImplementedError

    def open(self, address: str, credentials: grpc.ChannelCredentials | None) -> C:
        """Open a new channel to the node."""
        raise NotImplementedError

    def end(self, *channels: C) -> Awaitable[None]:
        """Close channels that are no longer in the pool. Calls in flight fail."""
        raise NotImplementedError

    async def connect(self, address: str, timeout_s: float) -> C:
        """Return a verified channel to the node, using the current credentials.

        A Status call proves that the connection is up and leads to this client's cluster; otherwise
        FailedAttempt is raised. gRPC's own connectivity watch is not used, because its polling
        thread raises if the channel is closed concurrently.
        """
        await self._reload_credentials()
        await self._close_abandoned()
        channel = self.channel(address)
        status = await self._status(channel, timeout_s)
        self._check_cluster(channel, status)
        channel.is_identified = bool(status.cluster_id)
        if self._uses_fast_path:
            channel.fast_path.consider(status, channel.credentials)
        channel.used_s = time.monotonic()
        return channel

    def reconnect(self, address: str, timeout_s: float, limit_s: float) -> Awaitable[C]:
        """Like `connect`, but may wait up to `limit_s` for a concurrent caller's check instead."""
        return self.connect(address, timeout_s)

    async def _is_checked(self, channel: C) -> bool:
        """Return whether an idle channel's exchange still leads to the process that was checked."""
        credentials = self._credentials
        return (
            (credentials is None or await self.renewed(credentials) == credentials)
            and channel.is_identified
            and channel.used_s > -math.inf
            and channel.has_open_exchange()
            # Another call may have replaced the channel while the file was read.
            and self._channels.get(channel.address) is channel
        )

    async def renewed(self, credentials: Credentials) -> Credentials:
        """Return `credentials.renewed()`, which reads a file."""
        return credentials.renewed()

    async def status(self, address: str, timeout_s: float) -> cluster.StatusResponse:
        """Fetch a node's status without checking its cluster id. Raises FailedAttempt."""
        await self._reload_credentials()
        await self._close_abandoned()
        try:
            return await self._status(self.channel(address), timeout_s)
        except (ValueError, grpc.aio.UsageError) as error:
            raise self.closed_during_call(error) from None

    async def _status(self, channel: C, timeout_s: float) -> cluster.StatusResponse:
        try:
            status: cluster.StatusResponse = await channel.call_unary(
                _STATUS_METHOD, cluster.StatusRequest(), timeout_s
            )
        except grpc.RpcError as error:
            failure = await self.failure(channel, error)
            if failure.broken:
                failure = self._connect_failure(channel, status_codes.details_of(error))
            elif failure.timed_out:
                if timeout_s >= self.connect_timeout_s(channel.address):
                    self._extend_connect_timeout(channel.address)
                failure = self.check_timeout(channel.address, timeout_s)
            # The cluster id is still unverified, and the actual call was not sent.
            channel.used_s = -math.inf
            failure.certainty = Certainty.NOT_APPLIED
            raise failure from None
        node_version.warn_if_older(status.name, status.version)
        is_single_node = len(status.members) == 1 and status.role == cluster.ROLE_LEADER
        self._connect_timeouts_s.pop(channel.address, None)
        channel.is_unresolved = False
        channel.may_be_balanced = (
            not is_single_node and advertised_address(status) != channel.address
        )
        return status

    def connect_timeout_s(self, address: str) -> float:
        """Return how long to wait for a checked connection to the node."""
        return self._connect_timeouts_s.get(address, CONNECT_TIMEOUT_S)

    def _extend_connect_timeout(self, address: str) -> None:
        timeout_s = min(2 * self.connect_timeout_s(address), CONNECT_TIMEOUT_MAX_S)
        self._connect_timeouts_s[address] = timeout_s

    def check_timeout(self, address: str, waited_s: float) -> FailedAttempt:
        """Return the failure for a check that got no response.

        The node is probably busy. For a wrong address gRPC reports an error, if it has the time.
        """
        if not self.cluster_id and waited_s <= _HANDSHAKE_FRACTION * CONNECT_TIMEOUT_S:
            return status_codes.not_connected(address, timed_out=True)
        failure = status_codes.timed_out(address)
        failure.certainty = Certainty.NOT_APPLIED
        return failure

    def _connect_failure(self, channel: C, details: str) -> FailedAttempt:
        """Translate a failure to connect. After a slow handshake, the next one gets more time."""
        address = channel.address
        channel.is_unresolved = any(text in details for text in _DNS_ERRORS)
        if not status_codes.is_handshake_timeout(details):
            self._connect_timeouts_s.pop(address, None)
            problem = certificate_problems.problem(self._credentials)
            return status_codes.not_connected(address, details, certificate_problem=problem)
        with self._lock:
            # gRPC cannot change the timeout of an open channel.
            if self._channels.get(address) is channel:
                self._extend_connect_timeout(address)
                self._abandoned.append(self._channels.pop(address))
        return status_codes.handshake_timed_out(address)

    def redial(self, address: str) -> None:
        """Use a new connection from now on if a load balancer or DNS might lead elsewhere."""
        with self._lock:
            channel = self._channels.get(address)
            if (
                channel
                and (channel.may_be_balanced or channel.is_unresolved)
                and time.monotonic() - channel.opened_s > REDIAL_S
            ):
                self._abandoned.append(self._channels.pop(address))

    async def _close_abandoned(self) -> None:
        with self._lock:
            surplus = self._abandoned[:-ABANDONED_MAX]
            del self._abandoned[:-ABANDONED_MAX]
        if surplus:
            await self.end(*surplus)

    def _check_cluster(self, channel: C, status: cluster.StatusResponse) -> None:
        """Raise FailedAttempt if the node does not belong to this client's cluster."""
        with self._lock:
            if not self.cluster_id:
                self.cluster_id, self._first_address = status.cluster_id, channel.address
            elif status.cluster_id not in ("", self.cluster_id):
                if self.is_cluster_pinned or not status.leader_name:
                    raise status_codes.other_cluster(
                        channel.address, status, self._first_address, self.cluster_id
                    )
                self.cluster_id, self._first_address = status.cluster_id, channel.address
                # The other channels were verified against the previous cluster id.
                self._retired += [old for old in self._channels.values() if old is not channel]
                self._channels = {channel.address: channel}
            self.is_cluster_pinned = self.is_cluster_pinned or bool(status.leader_name)

    async def _reload_credentials(self) -> None:
        """Retire the channels if the credentials changed, since gRPC cannot update open ones.

        Calls in flight continue. Retired channels are closed at the next change of credentials.
        """
        if self._credentials is None:
            return
        renewed = await self.renewed(self._credentials)
        certificate_problems.warn_if_expiring(renewed)
        with self._lock:
            # They are also equal if another thread has just reloaded the same file.
            if renewed == self._credentials or self._closed:
                return
            self._credentials = renewed
            self._grpc_credentials = channel_credentials(renewed)
            previously_retired, self._retired = self._retired, list(self._channels.values())
            self._channels.clear()
        if previously_retired:
            await self.end(*previously_retired)

    def take_members_checksum(self, address: str) -> int:
        """Return the node's checksum of its member list, or 0 if it has not sent one lately."""
        channel = self._channels.get(address)
        return 0 if channel is None else channel.take_members_checksum()

    def require_recheck(self, address: str) -> None:
        """Make the next call to the node verify the connection first."""
        if (channel := self._channels.get(address)) is not None:
            channel.used_s = -math.inf

    async def failure(self, channel: C, error: grpc.RpcError) -> FailedAttempt:
        """Translate a gRPC error on this channel."""
        if self._closed:
            return self.client_closed(Certainty.MAYBE_APPLIED)
        failure = status_codes.rpc_failure(error, channel.address)
        if not failure.broken:
            channel.used_s = time.monotonic()
            if self._credentials is not None and isinstance(failure.error, NotAuthenticatedError):
                # The credentials file may contain a new token by now.
                channel.used_s = -math.inf
                renewed = await self.renewed(self._credentials)
                failure.retry = metadata_of(renewed) != channel.authorization
            return failure
        channel.used_s = -math.inf
        return failure

    async def _reply_lost(self, channel: C, error: ReplyLost) -> FailedAttempt:
        if error.error is not None:
            return await self.failure(channel, error.error)
        if self._closed:
            return self.client_closed(Certainty.MAYBE_APPLIED)
        channel.used_s = -math.inf
        return status_codes.stream_ended(channel.address)

    def closed_during_call(self, error: Exception) -> Exception:
        """Translate the non-RpcError exceptions that gRPC raises on a closed channel."""
        if self._closed:
            return self.client_closed(Certainty.MAYBE_APPLIED)
        return status_codes.connection_replaced() if "closed" in str(error).lower() else error

    def channel(self, address: str) -> C:
        """Return the channel to the node, opening it on first use."""
        channel = self._channels.get(address)
        if channel is not None:
            return channel
        forked_process.check()
        forked_process.opened(self)
        with self._lock:
            if self._closed:
                forked_process.closed(self)
                raise self.client_closed(Certainty.NOT_APPLIED)
            channel = self._channels.get(address)
            if channel is None:
                channel = self.open(address, self._grpc_credentials)
                channel.credentials = self._credentials
                channel.authorization = metadata_of(self._credentials)
                channel.metadata = (routes.header_of(address), *(channel.authorization or ()))
                self._channels[address] = channel
            return channel

    def adopt_cluster(self, other: "ChannelPool[Any]") -> None:
        """Expect the same cluster as `other`, whose calls this pool takes over."""
        with other._lock:
            self.cluster_id, self._first_address = other.cluster_id, other._first_address
            self.is_cluster_pinned = other.is_cluster_pinned

    def take_all(self) -> list[C]:
        """Remove and return all channels for closing. Later calls are rejected."""
        with self._lock:
            self._closed = True
            channels = [*self._channels.values(), *self._retired, *self._abandoned]
            self._channels.clear()
            self._retired.clear()
            self._abandoned.clear()
        return channels

    def client_closed(self, certainty: Certainty) -> FailedAttempt:
        """Return the failure for a call on a closed client, which may or may not have been sent."""
        error = StatehouseError(f"this client is closed; create a new {self.client}()")
        return FailedAttempt(error, False, certainty)


def advertised_address(status: cluster.StatusResponse) -> str:
    """Return the client address of the node that sent this status. Empty for a non-member."""
    matches = (member for member in status.members if member.node_uuid == status.node_uuid)
    return next((member.client_address for member in matches), "")


def _serialized(request: Any) -> bytes:
    encoded: bytes = request if isinstance(request, bytes) else request.SerializeToString()
    return encoded


def remaining_s(deadline_s: float) -> float:
    """Return the time until a monotonic deadline. Always positive."""
    return max(deadline_s - time.monotonic(), 0.001)
