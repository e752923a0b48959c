"""Keeps gRPC's standard health service up to date."""

from grpc_health.v1 import health, health_pb2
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

_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


class Health:
    """The health of one node, and of each of its services."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._published: dict[str, bool] = {}
        self.servicer = health.aio.HealthServicer()  # type: ignore[attr-defined]  # stubs lack it

    async def run(self) -> None:
        """Refreshes until cancelled."""
        while True:
            await self.refresh()
            await next_tick()

    async def refresh(self) -> None:
        """Publishes changes since the last call."""
        for service, is_serving in self._statuses().items():
            if self._published.get(service) is not is_serving:
                self._published[service] = is_serving
                await self.servicer.set(service, _SERVING if is_serving else _NOT_SERVING)

    def _statuses(self) -> dict[str, bool]:
        """Whether each service is serving. The name "" stands for the whole node."""
        phase, is_serving = self._backend.phase, not self._backend.why_not_ready()
        services = ("", V1_SERVICE, STATE_SERVICE, HISTORY_SERVICE, ACCESS_SERVICE)
        return {**dict.fromkeys(services, is_serving), CLUSTER_SERVICE: status.has_status(phase)}
