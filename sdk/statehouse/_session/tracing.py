"""Makes a span of OpenTelemetry of each call; loaded only by clients that ask for traces.

A span holds names and numbers, never a value or the text of an error. Calls about the cluster
itself, and those that keep a lease, make none.
"""

from __future__ import annotations

from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from opentelemetry import trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from statehouse_proto.services import CLUSTER_SERVICE, methods
from statehouse_proto.v2 import state_pb2 as state

from statehouse._session.session import METHODS, Session
from statehouse._session.streams import resume_stream
from statehouse._transport.failure import FailedAttempt
from statehouse.limits import METADATA_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Collection, Iterable, Iterator, Sequence

    from opentelemetry.trace import Span

    from statehouse._session.retry import RetryState
    from statehouse._session.session import Attempt
    from statehouse._session.streams import StreamPosition

    Attributes = dict[str, str | int]

# OpenTelemetry still develops its names for the memory of agents, so they stand only here.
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
"""The commit that was made, or the one whose state was read."""

PARENT: Final = "traceparent"
"""The name in an event's `extra` under which it keeps the span of its commit."""

PARENTS_MAX: Final = 10_000

_LISTS: Final = ("records", "keys", "answers")
"""The fields of responses that hold what was found."""

_UNTRACED: Final = {*methods(CLUSTER_SERVICE), "WaitForLease"}

_tracer: Final = trace.get_tracer("statehouse")

S = TypeVar("S", bound=Session)


def traced(kind: type[S]) -> type[S]:
    """Sessions of this kind, with traces."""
    return cast("type[S]", type(f"Traced{kind.__name__}", (_TracedSession, kind), {}))


class _TracedSession(Session):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._parents: dict[str, str] = {}
        """The traceparent of transactions under way, or whose outcome is unknown, by txn_id: a
        commit that is sent again must be the same to the byte."""

    async def unary(
        self,
        name: str,
        request: Any,
        *,
        stale: bool = False,
        retry: RetryState | None = None,
        attempt: Attempt | None = None,
    ) -> Any:
        message = METHODS[name].request.FromString(request) if type(request) is bytes else request
        attributes = _attributes(name, message)
        if attributes is None:
            return await super().unary(name, request, stale=stale, retry=retry, attempt=attempt)
        call = attempt or self._transport.call

        async def watched(address: str, *arguments: Any) -> Any:
            with _attempt(span, address):
                return await call(address, *arguments)

        with _span(name, attributes) as span:
            if name == "Commit":
                retry = retry or self.retry_state(name)
                with self._parent(span, message, retry) as parent:
                    request += parent
                    response = await super().unary(name, request, retry=retry, attempt=watched)
            else:
                response = await super().unary(
                    name, request, stale=stale, retry=retry, attempt=watched
                )
            span.set_attributes(_results(response))
            return response

    @contextmanager
    def _parent(self, span: Span, commit: Any, retry: RetryState) -> Iterator[bytes]:
        """What to add to the request, so that the event keeps the span of its commit."""
        text = self._parents.get(commit.txn_id)
        if text is None:
            text = self._parents[commit.txn_id] = _traceparent(span, commit.metadata)
            if len(self._parents) > PARENTS_MAX:
                del self._parents[next(iter(self._parents))]
        kept = state.CommitRequest(metadata=state.Metadata(extra={PARENT: text} if text else {}))
        try:
            # Encoded messages may be joined: their fields are merged.
            yield kept.SerializeToString()
        except Exception:
            if not retry.uncertain:
                self._parents.pop(commit.txn_id, None)
            raise
        self._parents.pop(commit.txn_id, None)

    def resume(
        self, name: str, position: StreamPosition, *, stale: bool, follow: bool = False
    ) -> AsyncGenerator[Iterable[Any], None]:
        request = position.next_request()
        # Following has no end to trace: the events lead to the traces of their commits.
        attributes = None if follow or request is None else _attributes(name, request)
        if attributes is None:
            return super().resume(name, position, stale=stale, follow=follow)
        return self._resume(name, position, attributes, stale=stale)

    async def _resume(
        self, name: str, position: StreamPosition, attributes: Attributes, *, stale: bool
    ) -> AsyncGenerator[Iterable[Any], None]:
        async def watched(name: str, address: str, *arguments: Any) -> AsyncGenerator[Any, None]:
            with _attempt(span, address):
                async with aclosing(self.stream(name, address, *arguments)) as messages:
                    async for message in messages:
                        yield message

        with _span(name, attributes) as span:
            batches = resume_stream(self, name, position, stale=stale, attempt=watched)
            async with aclosing(batches):
                async for items in batches:
                    yield items


@contextmanager
def _span(name: str, attributes: Attributes) -> Iterator[Span]:
    """The span of one call with all its attempts."""
    span = _tracer.start_span(
        str(attributes.get(OPERATION, name)), kind=trace.SpanKind.CLIENT, attributes=attributes
    )
    try:
        yield span
    except (FailedAttempt, GeneratorExit):
        # The commit goes on under another op id; or the caller has read enough.
        raise
    except BaseException as error:
        span.set_attribute("error.type", type(error).__name__)
        span.set_status(trace.StatusCode.ERROR)
        raise
    finally:
        span.end()


@contextmanager
def _attempt(span: Span, address: str) -> Iterator[None]:
    """Tells which node was asked, and that it did not answer."""
    host, _, port = address.rpartition(":")
    span.set_attributes({"server.address": host.strip("[]"), "server.port": int(port)})
    try:
        yield
    except FailedAttempt as failure:
        about = {"server.address": address, "error.type": type(failure.error).__name__}
        span.add_event("failed attempt", about)
        raise


def _traceparent(span: Span, metadata: state.Metadata) -> str:
    """The span as the event keeps it; empty: there is none, or no room, or the caller gave one."""
    carrier: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(carrier, trace.set_span_in_context(span))
    text = carrier.get(PARENT, "")
    has_room = metadata.ByteSize() + len(PARENT) + len(text) <= METADATA_BYTES_MAX
    return text if has_room and PARENT not in metadata.extra else ""


def _attributes(name: str, request: Any) -> Attributes | None:
    """What a span says of a request; None: it gets no span."""
    targets, operation, metadata = [request], SEARCH, None
    if name == "Commit":
        targets, metadata = request.operations or request.preconditions, request.metadata
        operation = _operation_of(request.operations)
    elif name == "ReadMany":
        targets = request.queries
    namespaces = {getattr(target, "namespace", "") for target in targets}
    if name in _UNTRACED or not any(namespaces) or any(map(_is_renewal, targets)):
        return None
    scoped = [target for target in targets if getattr(target, "agent_id", "")]
    agents = {f"{target.namespace}/{target.agent_id}" for target in scoped}
    keys = [target.key for target in targets if getattr(target, "key", "")]
    keys += getattr(request, "keys", ())
    known = {
        "db.system.name": "statehouse",
        "db.operation.name": name,
        "db.namespace": _only(namespaces),
        OPERATION: operation,
        STORE: _only(agents),
        RECORD: _only(keys),
        RECORD_COUNT: len(keys),
        TOOL_CALL: metadata and metadata.tool_call_id,
        CONVERSATION: metadata and metadata.run_id,
    }
    return {name: fact for name, fact in known.items() if fact}


def _operation_of(operations: Sequence[state.Operation]) -> str:
    """What a commit does to an agent's memory; empty: nothing, as it sets marks only."""
    for operation in operations:
        if operation.HasField("value"):
            return UPSERT
    marks = [operation.mark.WhichOneof("mark") for operation in operations]
    if "removal" in marks:
        return DELETE_STORE
    return DELETE if None in marks or "erasure" in marks else ""


def _is_renewal(target: Any) -> bool:
    return isinstance(target, state.Operation) and target.mark.lease.renew > 0


def _only(names: Collection[str]) -> str:
    """The name, if there is just one."""
    return next(iter(names)) if len(names) == 1 else ""


def _results(response: Any) -> Attributes:
    """What a span says of a response, or of all messages of a stream."""
    messages = response if isinstance(response, list) else [response]
    found: Attributes = {}
    for message in messages:
        found[COMMIT_TS] = getattr(message, "commit_ts", 0) or getattr(message, "served_at", 0)
        for field in _LISTS:
            if hasattr(message, field):
                found[RECORD_COUNT] = int(found.get(RECORD_COUNT, 0)) + len(getattr(message, field))
    return found
