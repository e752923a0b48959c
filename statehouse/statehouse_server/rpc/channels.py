"""gRPC connections to the other members, for forwarded calls and calls that this node makes.

A member that cannot be reached raises NOT_READY: nothing was sent. An error response raises the
`RequestError` that the member sent. A broken or stalled connection raises OUTCOME_UNKNOWN, because
the member may have executed the call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, cast

import grpc
from google.protobuf.message import Message
from statehouse_cluster import addresses
from statehouse_cluster.interfaces import MemberStatus
from statehouse_proto import anonymous, routing
from statehouse_proto.services import CLUSTER_SERVICE, Method, methods

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.identity import BOTH, CERTIFICATES, TOKENS
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.wire import status_codes

_IDLE_CONNECTIONS_MAX = 32
_CONNECT_TIMEOUT_S = 2.0
_STATUS = methods(CLUSTER_SERVICE)["Status"]

_OPTIONS = (
    ("grpc.max_receive_message_length", limits.STREAM_MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.MESSAGE_BYTES_MAX),
    # Otherwise flow control windows grow to megabytes, and so does unread buffered data.
    ("grpc.http2.bdp_probe", 0),
    # Otherwise all channels to one address share a connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)


Metadata = tuple[tuple[str, str], ...] | None
Pem = tuple[bytes, bytes, bytes]
Certificates = Callable[[], Pem]
"""Returns the node's current CA bundle, certificate and key, in PEM."""


def server_credentials(
    certificates: Certificates, clients: str = CERTIFICATES
) -> grpc.ServerCredentials:
    """Build server credentials that pick up renewed certificates on each connection.

    `clients` is how clients authenticate: CERTIFICATES, TOKENS or BOTH.
    """

    def configuration(
        ca_bundle: bytes, certificate: bytes, key: bytes
    ) -> grpc.ServerCertificateConfiguration:
        if clients == BOTH:
            ca_bundle += b"\n" + anonymous.CERTIFICATE
        return grpc.ssl_server_certificate_configuration([(key, certificate)], ca_bundle)

    pem = certificates()

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal pem
        previous, pem = pem, certificates()
        return None if pem is previous else configuration(*pem)

    # gRPC keeps the current certificates when `renewed` returns None; its type stubs omit that.
    return grpc.dynamic_ssl_server_credentials(configuration(*pem), renewed, clients != TOKENS)  # type: ignore[arg-type]


@dataclass(slots=True, eq=False)
class _Connection:
    uuid: str
    pem: Pem | None
    """A channel cannot change its certificates."""
    dial: asyncio.Task[grpc.aio.Channel | str]
    """Returns the channel, or why there is none."""
    calls: int = 0

    def is_usable(self, uuid: str, pem: Pem | None) -> bool:
        if (uuid, pem) != (self.uuid, self.pem):
            return False
        if not self.dial.done():
            return True
        channel = self.dial.result()
        # gRPC would reconnect by itself, but another process may have the address by then.
        return (
            not isinstance(channel, str) and channel.get_state() is grpc.ChannelConnectivity.READY
        )


class Channels:
    """A pool of connections. Each carries the calls of one client at a time.

    Nodes limit calls and memory per connection, and disconnect a client that exceeds a limit. On a
    shared connection, one client could therefore interrupt all the others.
    """

    def __init__(self, certificates: Certificates | None = None) -> None:
        self._certificates = certificates
        self.token: Callable[[], str] = str
        """Returns the token this node authenticates with. Empty if it uses its certificate."""
        self._in_use: dict[tuple[str, str], _Connection] = {}
        """Keyed by client and member UUID."""
        self._idle: list[_Connection] = []
        self._last_good_address: dict[str, str] = {}
        """The address that worked last, by member name."""
        self._closing: set[asyncio.Task[None]] = set()

    async def unary(
        self,
        member: MemberStatus,
        method: Method,
        request: Message,
        *,
        timeout_s: float,
        credentials: Metadata = None,
    ) -> Any:
        """Send a request and return the response; `timeout_s` bounds the call once connected.

        `credentials` are those of the caller. None uses this node's identity.
        """
        async with self.connect(member) as channel:
            call = channel.unary_unary(
                method.path, method.request.SerializeToString, method.response.FromString
            )
            metadata = self.metadata(member, credentials)
            with _translate_errors(member):
                return await call(request, timeout=timeout_s, metadata=metadata)

    async def stream(
        self,
        member: MemberStatus,
        method: Method,
        request: Message,
        *,
        silence_s: float,
        credentials: Metadata = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the messages of a streamed response; `silence_s` bounds the wait for each."""
        # Its reader may stall, so it gets a connection of its own.
        async with self.connect(member, f"stream {id(request)}") as channel:
            start = channel.unary_stream(
                method.path, method.request.SerializeToString, method.response.FromString
            )
            call = start(request, metadata=self.metadata(member, credentials))
            messages = aiter(call)
            try:
                while True:
                    with _translate_errors(member):
                        async with asyncio.timeout(silence_s):
                            message = await anext(messages, None)
                    if message is None:
                        return
                    yield message
            finally:
                call.cancel()

    def metadata(self, member: MemberStatus, credentials: Metadata) -> tuple[tuple[str, str], ...]:
        """The headers of a call that `member` must serve itself. None uses this node's identity."""
        route = routing.HEADER, routing.FORWARDED + member.member.uuid
        return route, *(credentials or self._own_credentials())

    def _own_credentials(self) -> tuple[tuple[str, str], ...]:
        token = self.token()
        return (("authorization", f"Bearer {token}"),) if token else ()

    @asynccontextmanager
    async def connect(
        self, member: MemberStatus, client: str = ""
    ) -> AsyncIterator[grpc.aio.Channel]:
        """Lend a channel that is verified to lead to the member. Raises NOT_READY."""
        key = client, member.member.uuid
        connection = self._in_use[key] = self._connection(member, self._in_use.get(key))
        connection.calls += 1
        try:
            # Shielded, because other calls may be waiting for it too.
            channel = await asyncio.shield(connection.dial)
            if isinstance(channel, str):
                raise RequestError(
                    Reason.NOT_READY,
                    f"this node cannot reach {member.name} ({channel}); nothing was sent",
                )
            yield channel
        finally:
            connection.calls -= 1
            if not connection.calls:
                if self._in_use.get(key) is connection:
                    del self._in_use[key]
                self._release(connection)

    def _connection(self, member: MemberStatus, current: _Connection | None) -> _Connection:
        uuid, pem = member.member.uuid, self._certificates() if self._certificates else None
        if current is not None and current.is_usable(uuid, pem):
            return current
        for connection in reversed(self._idle):
            if connection.is_usable(uuid, pem):
                self._idle.remove(connection)
                return connection
        return _Connection(uuid, pem, asyncio.create_task(self._dial(member, pem)))

    def _release(self, connection: _Connection) -> None:
        if not connection.is_usable(connection.uuid, connection.pem):
            self._close_later(connection)
            return
        self._idle.append(connection)
        if len(self._idle) > _IDLE_CONNECTIONS_MAX:
            self._close_later(self._idle.pop(0))

    async def _dial(self, member: MemberStatus, pem: Pem | None) -> grpc.aio.Channel | str:
        """Return a channel to the first address at which the member responds, or the errors."""
        errors = []
        preferred_address = self._last_good_address.get(member.name)
        for address in sorted(
            addresses_of(member), key=lambda address: address != preferred_address
        ):
            channel = _open(address, member, pem)
            error = await self._probe(channel, member)
            if not error:
                self._last_good_address[member.name] = address
                return channel
            await channel.close(None)
            errors.append(f"{address}: {error}")
        return "; ".join(errors) or "it has no address"

    async def _probe(self, channel: grpc.aio.Channel, member: MemberStatus) -> str:
        call = channel.unary_unary(_STATUS.path, None, _STATUS.response.FromString)
        try:
            status = await call(b"", timeout=_CONNECT_TIMEOUT_S, metadata=self._own_credentials())
        except grpc.aio.AioRpcError as error:
            details = error.details() or ""
            # That is all that gRPC says when the member refuses a connection beyond its limit.
            hint = "; is it at its connection limit?" if "Socket closed" in details else ""
            return f"{error.code().name} {details[-120:]}{hint}"
        return "" if status.node_uuid == member.member.uuid else "another node responds there"

    async def close(self) -> None:
        """Close the connections. Call it after all calls have ended."""
        while self._idle:
            self._close_later(self._idle.pop())
        if self._closing:
            await asyncio.wait(self._closing)

    def _close_later(self, connection: _Connection) -> None:
        async def close() -> None:
            if not isinstance(channel := await connection.dial, str):
                await channel.close(None)

        task = asyncio.create_task(close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


def leader_of(backend: Backend) -> MemberStatus:
    """The leader, as the target of a call. Raises NO_LEADER."""
    status = backend.status()
    if status.leader is None or status.leader.name == status.name:
        raise RequestError(
            Reason.NO_LEADER, "this node knows no leader: is a quorum of nodes running?"
        )
    matches = (member for member in status.members if member.member == status.leader)
    return next(matches, MemberStatus(status.leader, voter=True, connected=True, match_index=0))


def addresses_of(member: MemberStatus) -> list[str]:
    """Where a member's client port may be reachable from another member.

    The advertised address may be valid only outside the cluster's network, like a published port.
    """
    candidates = [member.member.client_address]
    with suppress(addresses.AddressError):  # It is unknown until the member connects.
        listen = addresses.parse(member.client_listen)
        if listen.is_wildcard():
            listen = listen._replace(host=addresses.parse(member.member.peer_address).host)
        candidates.append(str(listen))
    return [address for address in dict.fromkeys(candidates) if address]


def _open(address: str, member: MemberStatus, pem: Pem | None) -> grpc.aio.Channel:
    if pem is None:
        return grpc.aio.insecure_channel(address, options=_OPTIONS)
    ca_bundle, certificate, key = pem
    # Whichever address is dialed, the certificate must be valid for the advertised host.
    host = member.member.client_address.rpartition(":")[0]
    options = (*_OPTIONS, ("grpc.ssl_target_name_override", host))
    credentials = grpc.ssl_channel_credentials(ca_bundle, key, certificate)
    return grpc.aio.secure_channel(address, credentials, options=options)


@contextmanager
def _translate_errors(member: MemberStatus) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise RequestError(
            Reason.OUTCOME_UNKNOWN, f"{member.name} did not respond in time"
        ) from None
    except grpc.aio.AioRpcError as error:
        text = error.details() or ""
        raise status_codes.failure_from_wire(error.code(), text, details_in(error)) or RequestError(
            Reason.OUTCOME_UNKNOWN, f"{member.name} did not respond: {error.code().name} {text}"
        ) from None


def details_in(error: grpc.aio.AioRpcError) -> bytes | None:
    """The serialized ErrorDetails of a failed call. None if gRPC itself reported the error."""
    metadata = cast("Iterable[tuple[str, str | bytes]]", error.trailing_metadata() or ())
    details = next((value for name, value in metadata if name == status_codes.DETAILS_KEY), None)
    return details if isinstance(details, bytes) else None
