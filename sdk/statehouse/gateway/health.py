"""`GET /v1/health`. It needs no token, so its callers must not multiply the database's load."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from statehouse import UnavailableError, __version__
from statehouse.gateway.tls import ServingCertificate

REUSE_S: Final = 1.0


class HealthCheck:
    """Runs one probe at a time, and reuses its result briefly."""

    def __init__(
        self, probe: Callable[[], Awaitable[bool]], certificate: ServingCertificate | None = None
    ) -> None:
        self._probe, self._certificate = probe, certificate
        self._lock = asyncio.Lock()
        self._is_ready, self._probed_s = False, -math.inf

    async def require_ready(self) -> None:
        if self._certificate is not None and self._certificate.has_expired():
            raise UnavailableError("this server's certificate has expired; replace --tls-cert")
        async with self._lock:
            if time.monotonic() > self._probed_s + REUSE_S:
                self._is_ready = await self._probe()
                self._probed_s = time.monotonic()
        if not self._is_ready:
            raise UnavailableError(
                "this server reaches no node that is ready; is a quorum of nodes running? Run"
                " `statehousectl cluster status` on its host"
            )

    def in_front_of(self, app: ASGIApp) -> ASGIApp:
        """Add the check to an application that lacks it. A probe may name any host."""

        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            is_probe = scope["type"] == "http" and scope["path"] == "/v1/health"
            if is_probe:
                scope.setdefault("state", {})["route"] = scope["path"]
            await (await self._response() if is_probe else app)(scope, receive, send)

        return respond

    async def _response(self) -> JSONResponse:
        try:
            await self.require_ready()
        except UnavailableError as error:
            return JSONResponse({"status": "unavailable", "message": str(error)}, 503)
        return JSONResponse({"status": "ok", "version": __version__})
