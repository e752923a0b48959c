"""gRPC channels for calling the v2 services of other nodes.

An error response raises the `RequestError` that the other node sent. A broken or stalled connection
raises OUTCOME_UNKNOWN, because the other node may have executed the call.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import grpc
from google.protobuf.message import Message
from statehouse_proto.services import Method

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.wire import status_codes

_CHANNELS_MAX = 16

_OPTIONS = (
    ("grpc.max_receive_message_length", limits.MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", limits.MESSAGE_BYTES_MAX),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1000),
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
    certificates: Certificates, *, require_client_cert: bool = True
) -> grpc.ServerCredentials:
    """Build server credentials that pick up renewed certificates on each connection.

    `require_client_cert` requires client certificates (mutual TLS).
    """

    def configuration(
        ca_bundle: bytes, certificate: bytes, key: bytes
    ) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(key, certificate)], ca_bundle)

    used = certificates()

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal used
        before, used = used, certificates()
        return None if used is before else configuration(*used)

    return grpc.dynamic_ssl_server_credentials(configuration(*used), renewed, require_client_cert)  # type: ignore[arg-type]  # None: as before


class Channels:
    """Keeps up to 16 open channels and closes the least recently used."""

    def __init__(self, certificates: Certificates | None = None) -> None:
        self._certificates = certificates
        self.token: Callable[[], str] = str
        """Returns the token this node authenticates with. Empty if it uses its certificate."""
        self._channels: OrderedDict[tuple[str, Pem | None], grpc.aio.Channel] = OrderedDict()
        """Keyed by address and certificates, because a channel cannot change its certificates."""
        self._closing: set[asyncio.Task[None]] = set()

    async def unary(
        self,
        address: str,
        method: Method,
        request: Message,
        *,
        timeout_s: float,
        metadata: Metadata = None,
    ) -> Any:
        """Send a request and return the response; `timeout_s` bounds the whole call.

        `metadata` carries the credentials of a forwarded call. None calls as this node.
        """
        call = self._channel(address).unary_unary(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.response.FromString,
        )
        with _failures(address):
            return await call(
                request, timeout=timeout_s, metadata=metadata or self._own_credentials()
            )

    async def stream(
        self,
        address: str,
        method: Method,
        request: Message,
        *,
        silence_s: float,
        metadata: Metadata = None,
    ) -> AsyncGenerator[Any, None]:
        """Yield the messages of a streamed response; `silence_s` bounds the wait for each."""
        start = self._channel(address).unary_stream(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.response.FromString,
        )
        call = start(request, metadata=metadata or self._own_credentials())
        messages = aiter(call)
        try:
            while True:
                with _failures(address):
                    async with asyncio.timeout(silence_s):
                        message = await anext(messages, None)
                if message is None:
                    return
                yield message
        finally:
            call.cancel()

    def _own_credentials(self) -> Metadata:
        token = self.token()
        return (("authorization", f"Bearer {token}"),) if token else None

    async def close(self) -> None:
        while self._channels:
            _, channel = self._channels.popitem()
            await channel.close(None)
        if self._closing:
            await asyncio.wait(self._closing)

    def _channel(self, address: str) -> grpc.aio.Channel:
        pem = None if self._certificates is None else self._certificates()
        channel = self._channels.get((address, pem))
        if channel is None:
            if pem is None:
                channel = grpc.aio.insecure_channel(address, options=_OPTIONS)
            else:
                ca_bundle, certificate, key = pem
                credentials = grpc.ssl_channel_credentials(ca_bundle, key, certificate)
                channel = grpc.aio.secure_channel(address, credentials, options=_OPTIONS)
            self._channels[address, pem] = channel
            if len(self._channels) > _CHANNELS_MAX:
                _, oldest = self._channels.popitem(last=False)
                self._close_later(oldest)
        self._channels.move_to_end((address, pem))
        return channel

    def _close_later(self, channel: grpc.aio.Channel) -> None:
        task = asyncio.get_running_loop().create_task(channel.close(None))
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


@contextmanager
def _failures(address: str) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise RequestError(
            Reason.OUTCOME_UNKNOWN, f"node at {address} did not respond in time"
        ) from None
    except grpc.aio.AioRpcError as error:
        raise _failure(error, address) from None


def _failure(error: grpc.aio.AioRpcError, address: str) -> RequestError:
    metadata = cast("Iterable[tuple[str, str | bytes]]", error.trailing_metadata() or ())
    details = next((value for name, value in metadata if name == status_codes.DETAILS_KEY), None)
    text = error.details() or ""
    failure = status_codes.failure_from_wire(
        error.code(), text, details if isinstance(details, bytes) else None
    )
    if failure is not None:
        return failure
    return RequestError(
        Reason.OUTCOME_UNKNOWN, f"node at {address} did not respond: {error.code().name} {text}"
    )
