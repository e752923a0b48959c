"""gRPC's standard health service, `grpc.health.v1`.

This does not use grpcio-health-checking. Each of its releases requires the newest grpcio and
protobuf, so pip would upgrade those in every application that installs the server.

The request has one field, the name of a service, and the response has one, its status. So on the
wire they are the same as protobuf's `StringValue` and `Int32Value`.
"""

import asyncio
from typing import Any

import grpc
from google.protobuf.wrappers_pb2 import Int32Value, StringValue
from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    V1_SERVICE,
)

from statehouse_server import status
from statehouse_server.rpc.backend import Backend
from statehouse_server.ticks import next_tick

HEALTH_SERVICE = "grpc.health.v1.Health"

_SERVING = 1
_NOT_SERVING = 2
_SERVICE_UNKNOWN = 3


class Health:
    """The health of one node, and of each of its services."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._published: dict[str, bool] = {}
        self._changed = asyncio.Event()

    def handler(self) -> "grpc.GenericRpcHandler[Any, Any]":
        """Return the service, for a gRPC server."""
        codec = StringValue.FromString, Int32Value.SerializeToString
        methods: dict[str, Any] = {
            "Check": grpc.unary_unary_rpc_method_handler(self._check, *codec),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch, *codec),
        }
        return grpc.method_handlers_generic_handler(HEALTH_SERVICE, methods)

    async def run(self) -> None:
        """Refreshes until cancelled."""
        while True:
            await self.refresh()
            await next_tick()

    async def refresh(self) -> None:
        """Publishes changes since the last call."""
        statuses = self._statuses()
        if statuses != self._published:
            self._published = statuses
            # This wakes the calls that are waiting now.
            self._changed.set()
            self._changed.clear()

    async def _check(self, service: StringValue, context: Any) -> Int32Value:
        current = self._status_of(service.value)
        if current == _SERVICE_UNKNOWN:
            await context.abort(grpc.StatusCode.NOT_FOUND)
        return Int32Value(value=current)

    async def _watch(self, service: StringValue, context: Any) -> None:
        while True:
            sent = self._status_of(service.value)
            await context.write(Int32Value(value=sent))
            while self._status_of(service.value) == sent:
                await self._changed.wait()

    def _status_of(self, service: str) -> int:
        if service not in self._published:
            return _SERVICE_UNKNOWN
        return _SERVING if self._published[service] else _NOT_SERVING

    def _statuses(self) -> dict[str, bool]:
        """Whether each service is serving. The name "" stands for the whole node."""
        phase, is_serving = self._backend.phase, not self._backend.why_not_ready()
        services = ("", V1_SERVICE, STATE_SERVICE, HISTORY_SERVICE, ACCESS_SERVICE)
        return {**dict.fromkeys(services, is_serving), CLUSTER_SERVICE: status.has_status(phase)}
