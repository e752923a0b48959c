"""Records each call as an OpenTelemetry span. Imported only if tracing is enabled.

Spans contain names and numbers, never values or error messages. Cluster administration and lease
renewals are not traced.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncGenerator, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, aclosing, contextmanager, nullcontext
from typing import Any, Final, Self, TypeVar, cast

from opentelemetry import trace
from opentelemetry.trace import Span
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session import streams
from statehouse._client.session.methods import METHODS, TRAITS
from statehouse._client.session.resumption import StreamPosition
from statehouse._client.session.retry import RetryState
from statehouse._client.session.session import Attempt, Session
from statehouse._client.transport.failure import FailedAttempt
from statehouse.config import ClientConfig
from statehouse.limits import METADATA_BYTES_MAX

Attributes = dict[str, str | int]

# OpenTelemetry's conventions for agent memory are still changing, so they are named only here.
OPERATION: Final = "gen_ai.operation.name"
SEARCH: Final = "search_memory"
UPSERT: Final = "upsert_memory"
DELETE: Final = "delete_memory"
DELETE_STORE: Final = "delete_memory_store"
STORE: Final = "gen_ai.memory.store.id"
RECORD: Final = "gen_ai.memory.record.id"
RECORD_COUNT: Final = "gen_ai.memory.record.count"
TOOL_CALL: Final = "gen_ai.tool.call.id"
CONVERSATION: Final = "gen_ai.conversation.id"

COMMIT_TS: Final = "statehouse.commit_ts"
"""The commit that was written or read."""

PARENT: Final = "traceparent"
"""The key in an event's `extra` that stores the span of its commit."""

TRACEPARENTS_MAX: Final = 10_000

_RESULT_FIELDS: Final = ("records", "keys", "results")
"""The response fields that hold the results of a read."""

_tracer: Final = trace.get_tracer("statehouse")

S = TypeVar("S", bound=Session)


def traced(kind: type[S]) -> type[S]:
    """Return a subclass of the session type that records spans."""
    return cast("type[S]", type(f"Traced{kind.__name__}", (_TracedSession, kind), {}))


class _TracedSession(Session):
    # A slot, so that it is the one attribute that a view does not share.
    __slots__ = ("_viewed",)

    def __init__(self, config: ClientConfig, *arguments: Any) -> None:
        super().__init__(config, *arguments)
        self._viewed: Session | None = None
        """In a view from `without_root_spans`, the session that it keeps alive."""
        self._only_links = config.tracing == "links"
        self._traceparents: dict[str, str] = {}
        """The traceparent of each transaction that is in flight or has an unknown outcome, by
        txn_id. A retried commit must be byte-identical.
        """

    def without_root_spans(self) -> Self:
        view = object.__new__(type(self))
        view.__dict__, view._viewed = self.__dict__, self
        return view

    def _span(self, name: str, attributes: Attributes) -> AbstractContextManager[Span]:
        """Open the span of a call, or a stand-in for the current span that records nothing."""
        current = trace.get_current_span().get_span_context()
        if self._only_links or (self._viewed is not None and not current.is_valid):
            return nullcontext(trace.NonRecordingSpan(current))
        return _client_span(name, attributes)

    async def unary(
        self,
        name: str,
        request: Any,
        *,
        stale: bool = False,
        retry: RetryState | None = None,
        attempt: Attempt | None = None,
    ) -> Any:
        # Without a span of its own, only a commit has anything to record.
        if self._only_links and name != "Commit":
            return await super().unary(name, request, stale=stale, retry=retry, attempt=attempt)
        message = METHODS[name].request.FromString(request) if type(request) is bytes else request
        attributes = _attributes(name, message)
        if attributes is None:
            return await super().unary(name, request, stale=stale, retry=retry, attempt=attempt)
        call = attempt or self.nodes.transport.call

        async def traced_attempt(address: str, *arguments: Any) -> Any:
            with _attempt(span, address):
                return await call(address, *arguments)

        with self._span(name, attributes) as span:
            if name == "Commit":
                retry = retry or self.retry_state(name)
                with self._traceparent_suffix(span, message, retry) as parent:
                    request += parent
                    response = await super().unary(
                        name, request, retry=retry, attempt=traced_attempt
                    )
            else:
                response = await super().unary(
                    name, request, stale=stale, retry=retry, attempt=traced_attempt
                )
            span.set_attributes(_response_attributes(response))
            return response

    @contextmanager
    def _traceparent_suffix(self, span: Span, commit: Any, retry: RetryState) -> Iterator[bytes]:
        """Yield the bytes to append to the request so that the event stores its commit's span."""
        text = self._traceparents.get(commit.txn_id)
        if text is None:
            text = self._traceparents[commit.txn_id] = _traceparent(span, commit.metadata)
            if len(self._traceparents) > TRACEPARENTS_MAX:
                del self._traceparents[next(iter(self._traceparents))]
        addition = state.CommitRequest(
            metadata=state.Metadata(extra={PARENT: text} if text else {})
        )
        try:
            # Concatenating encoded protobuf messages merges their fields.
            yield addition.SerializeToString()
        except Exception:
            if not retry.uncertain:
                self._traceparents.pop(commit.txn_id, None)
            raise
        self._traceparents.pop(commit.txn_id, None)

    def resume(
        self,
        name: str,
        position: StreamPosition,
        *,
        stale: bool,
        follow: bool = False,
        until_s: float = math.inf,
    ) -> AsyncGenerator[Iterable[Any], None]:
        request = position.next_request()
        # A watch never ends, so it has no span. Its events link to the traces of their commits.
        attributes = None if follow or request is None else _attributes(name, request)
        if attributes is None:
            return super().resume(name, position, stale=stale, follow=follow, until_s=until_s)
        return self._resume(name, position, attributes, stale=stale)

    async def _resume(
        self, name: str, position: StreamPosition, attributes: Attributes, *, stale: bool
    ) -> AsyncGenerator[Iterable[Any], None]:
        async def traced_attempt(
            name: str, address: str, *arguments: Any
        ) -> AsyncGenerator[Any, None]:
            with _attempt(span, address):
                async with aclosing(self.stream(name, address, *arguments)) as messages:
                    async for message in messages:
                        yield message

        with self._span(name, attributes) as span:
            batches = streams.resume(self, name, position, traced_attempt, stale=stale)
            async with aclosing(batches):
                async for items in batches:
                    yield items


@contextmanager
def _client_span(name: str, attributes: Attributes) -> Iterator[Span]:
    """Open the span that covers all attempts of one call."""
    span = _tracer.start_span(
        str(attributes.get(OPERATION, name)), kind=trace.SpanKind.CLIENT, attributes=attributes
    )
    try:
        yield span
    except (FailedAttempt, GeneratorExit):
        # Not errors: the commit is retried with a new idempotency key, or the caller stopped
        # reading.
        raise
    except BaseException as error:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(trace.StatusCode.ERROR)
        raise
    finally:
        span.end()


@contextmanager
def _attempt(span: Span, address: str) -> Iterator[None]:
    """Record which node was called, and a span event if the attempt fails."""
    host, _, port = address.rpartition(":")
    if os.path.isabs(address):
        span.set_attributes({"server.address": address, "network.transport": "unix"})
    else:
        span.set_attributes({"server.address": host.strip("[]"), "server.port": int(port)})
    try:
        yield
    except FailedAttempt as failure:
        attributes = {"server.address": address, "error.type": type(failure.error).__name__}
        span.add_event("failed attempt", attributes)
        raise


def _traceparent(span: Span, metadata: state.Metadata) -> str:
    """Return the span's traceparent; empty if there is none, it does not fit, or one is set."""
    carrier: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(carrier, trace.set_span_in_context(span))
    text = carrier.get(PARENT, "")
    fits = metadata.ByteSize() + len(PARENT) + len(text) <= METADATA_BYTES_MAX
    return text if fits and PARENT not in metadata.extra else ""


def _attributes(name: str, request: Any) -> Attributes | None:
    """Return the span attributes for a request, or None if it is not traced."""
    targets: Sequence[Any] = [request]
    operation, metadata = SEARCH, None
    if isinstance(request, state.CommitRequest):
        targets, metadata = request.operations or request.preconditions, request.metadata
        operation = _operation_of(request.operations)
    elif isinstance(request, state.ReadManyRequest):
        targets = request.queries
    namespaces = {getattr(target, "namespace", "") for target in targets}
    if not TRAITS[name].is_traced or not any(namespaces) or any(map(_is_renewal, targets)):
        return None
    agent_targets = [target for target in targets if getattr(target, "agent_id", "")]
    agents = {f"{target.namespace}/{target.agent_id}" for target in agent_targets}
    keys = [target.key for target in targets if getattr(target, "key", "")]
    keys += getattr(request, "keys", ())
    attributes: dict[str, Any] = {
        "db.system.name": "statehouse",
        "db.operation.name": name,
        "db.namespace": _single_name(namespaces),
        OPERATION: operation,
        STORE: _single_name(agents),
        RECORD: _single_name(keys),
        RECORD_COUNT: len(keys),
        TOOL_CALL: metadata and metadata.tool_call_id,
        CONVERSATION: metadata and metadata.run_id,
    }
    return {name: value for name, value in attributes.items() if value}


def _operation_of(operations: Sequence[state.Operation]) -> str:
    """Return a commit's `gen_ai` operation name, or empty if it writes only system records."""
    if any(operation.HasField("value") for operation in operations):
        return UPSERT
    record_kinds = [operation.system_change.WhichOneof("kind") for operation in operations]
    if "removal" in record_kinds:
        return DELETE_STORE
    return DELETE if None in record_kinds or "erasure" in record_kinds else ""


def _is_renewal(target: Any) -> bool:
    return isinstance(target, state.Operation) and target.system_change.lease.renew > 0


def _single_name(names: Collection[str]) -> str:
    """Return the name if there is exactly one, otherwise an empty string."""
    return next(iter(names)) if len(names) == 1 else ""


def _response_attributes(response: Any) -> Attributes:
    """Return the span attributes for a response, or for all messages of a stream."""
    messages = response if isinstance(response, list) else [response]
    attributes: Attributes = {}
    for message in messages:
        attributes[COMMIT_TS] = getattr(message, "commit_ts", 0) or getattr(message, "served_at", 0)
        if isinstance(message, state.CommitResponse):
            continue  # Its count comes from the request.
        for field in _RESULT_FIELDS:
            if hasattr(message, field):
                count = len(getattr(message, field))
                attributes[RECORD_COUNT] = int(attributes.get(RECORD_COUNT, 0)) + count
    return attributes
