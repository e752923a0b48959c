"""The metrics and the access log of the gateway and the console.

Metrics hold only the name of a route, which the server chose. The log adds an authenticated user
and the ids that its request names. Paths, queries, headers and bodies can hold tokens and personal
data, and are never read here.
"""

import json
import os
import queue
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    start_http_server,
)
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from statehouse import InvalidRequestError, __version__
from statehouse.console.logged_ids import log_fields

HEALTH_ROUTE: Final = "/v1/health"
QUEUED_LINES_MAX: Final = 10_000
_FLUSH_TIMEOUT_S: Final = 1.0
_BUCKETS_S: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1, 2.5, 10, 30)
_METHODS: Final = frozenset(("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"))
_NO_RESPONSE: Final = 499
"""What nginx logs for a request that ended before its response began."""


class Definition(NamedTuple):
    """A metric. `text` is its help text."""

    kind: str
    name: str
    labels: tuple[str, ...]
    text: str


_INFO: Final = Definition(
    "gauge",
    "statehouse_http_info",
    ("server", "version"),
    "Always 1, for each server in the process: gateway or console.",
)
_REQUESTS: Final = Definition(
    "counter",
    "statehouse_http_requests_total",
    ("server", "route", "status"),
    "Requests, counted when the response begins. A request for no known route is `other`.",
)
_DURATION: Final = Definition(
    "histogram",
    "statehouse_http_request_duration_seconds",
    ("server", "route"),
    "Time until the response begins.",
)
_IN_PROGRESS: Final = Definition(
    "gauge",
    "statehouse_http_requests_in_progress",
    ("server",),
    "Open requests, including watches and the console's live updates.",
)
_DROPPED: Final = Definition(
    "counter",
    "statehouse_http_access_log_dropped_total",
    (),
    "Lines of the access log that were dropped, because standard error was not read.",
)
DEFINITIONS: Final = (_INFO, _REQUESTS, _DURATION, _IN_PROGRESS, _DROPPED)


class Metrics:
    """The metrics of one process."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.info = Gauge(**self._options(_INFO))
        self.requests = Counter(**self._options(_REQUESTS))
        self.duration = Histogram(**self._options(_DURATION), buckets=_BUCKETS_S)
        self.in_progress = Gauge(**self._options(_IN_PROGRESS))
        self.dropped_lines = Counter(**self._options(_DROPPED))

    def _options(self, metric: Definition) -> dict[str, Any]:
        names = {"name": metric.name, "labelnames": metric.labels}
        return {**names, "documentation": metric.text, "registry": self.registry}


class AccessLog:
    """Writes lines of JSON from a thread, so that a reader that stalls cannot stop the server."""

    def __init__(self, descriptor: int, dropped: Counter) -> None:
        # Not a file object, whose lock a blocked write would keep from the other threads.
        self._descriptor, self._dropped = descriptor, dropped
        self._entries: queue.Queue[dict[str, Any] | None] = queue.Queue(QUEUED_LINES_MAX)
        self._writer = threading.Thread(target=self._write, name="access-log", daemon=True)
        self._writer.start()

    def add(self, **fields: Any) -> None:
        now = datetime.now(UTC).isoformat(timespec="milliseconds")  # noqa: TID251  # only shown
        try:
            self._entries.put_nowait({"time": now, **fields})
        except queue.Full:
            self._dropped.inc()

    def close(self) -> None:
        with suppress(queue.Full):
            self._entries.put(None, timeout=_FLUSH_TIMEOUT_S)
        self._writer.join(_FLUSH_TIMEOUT_S)

    def _write(self) -> None:
        while (entry := self._entries.get()) is not None:
            try:
                # JSON in ASCII escapes every line break and control character of an id.
                os.write(self._descriptor, json.dumps(entry).encode() + b"\n")
            except OSError:
                self._dropped.inc()


class Monitor:
    """Observes applications, which set `route` and `user` in a request's `scope["state"]`.

    For an authenticated request they also set `named`: its namespace, and an iterable of its ids.
    """

    def __init__(self, metrics: Metrics, log: AccessLog | None) -> None:
        self._metrics, self._log = metrics, log

    def observed(self, server: str, app: ASGIApp) -> ASGIApp:
        self._metrics.info.labels(server, __version__).set(1)
        in_progress = self._metrics.in_progress.labels(server)

        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] != "http":
                await app(scope, receive, send)
                return
            scope.setdefault("state", {})
            started_s, has_responded = time.perf_counter(), False

            async def send_and_record(message: Message) -> None:
                nonlocal has_responded
                if message["type"] == "http.response.start":
                    has_responded = True
                    self._record(server, scope, message["status"], started_s)
                await send(message)

            in_progress.inc()
            status = _NO_RESPONSE
            try:
                await app(scope, receive, send_and_record)
            except Exception:
                status = 500
                raise
            finally:
                in_progress.dec()
                if not has_responded:
                    self._record(server, scope, status, started_s)

        return respond

    def _record(self, server: str, scope: Scope, status: int, started_s: float) -> None:
        duration_s = time.perf_counter() - started_s
        is_probe = scope["path"] == HEALTH_ROUTE
        route = HEALTH_ROUTE if is_probe else scope["state"].get("route", "other")
        self._metrics.requests.labels(server, route, status).inc()
        self._metrics.duration.labels(server, route).observe(duration_s)
        if self._log is not None and not (is_probe and status == 200):
            named = scope["state"].get("named")
            self._log.add(
                server=server,
                client=scope["client"][0] if scope.get("client") else None,
                user=scope["state"].get("user") or None,
                method=scope["method"] if scope["method"] in _METHODS else "other",
                route=route,
                status=status,
                duration_ms=round(duration_s * 1000, 1),
                **(log_fields(*named) if named else {}),
            )


@contextmanager
def open_monitor(listen: tuple[str, int] | None, log_descriptor: int | None) -> Iterator[Monitor]:
    """Serve the metrics at `listen`, and write the access log to a file. Both are optional."""
    metrics, log = Metrics(), None
    with ExitStack() as stack:
        if listen is not None:
            ProcessCollector(registry=metrics.registry)
            try:
                server, _ = start_http_server(listen[1], listen[0], metrics.registry)
            except OSError as error:
                raise InvalidRequestError(f"cannot use --metrics-listen: {error}") from None
            stack.callback(server.server_close)
            stack.callback(server.shutdown)
        if log_descriptor is not None:
            log = AccessLog(log_descriptor, metrics.dropped_lines)
            stack.callback(log.close)
        yield Monitor(metrics, log)
