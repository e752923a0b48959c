"""With tracing=True, each call is a span, and events link back to their spans."""

import asyncio
import subprocess
import sys

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.calls import cluster
from statehouse._client.session import tracing
from statehouse.errors import ConflictError, OutcomeUnknownError
from statehouse.integrations._base.clients import Clients
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse import Scan, Statehouse
from tests.fakes.fake_cluster import BreakAfter, DropResponse, Reject

SECRET = "what-nobody-may-see"


@pytest.fixture(scope="session")
def exporter():
    """The span exporter. A process can set its tracer provider only once."""
    span_exporter = InMemorySpanExporter()
    provider = trace.get_tracer_provider()
    # Otherwise the documentation's example has already set one.
    if not isinstance(provider, TracerProvider):
        provider = TracerProvider()
        trace.set_tracer_provider(provider)
    provider.add_span_processor(SimpleSpanProcessor(span_exporter))
    return span_exporter


@pytest.fixture
def spans(exporter):
    """A function that returns the spans finished since its last call."""

    def drain():
        finished = exporter.get_finished_spans()
        exporter.clear()
        return list(finished)

    drain()
    return drain


@pytest.fixture
def traced(connect, fake):
    with connect(fake.url, tracing=True) as client:
        yield client


def test_each_call_is_a_client_span_with_names_and_no_value(traced, spans):
    metadata = {"run_id": "run-1", "tool_call_id": "call-7"}
    with trace.get_tracer("agent").start_as_current_span("step") as step:
        commit_ts = traced.put("scout", "goal", SECRET, **metadata)
    commit, _ = spans()
    assert (commit.name, commit.kind) == ("upsert_memory", trace.SpanKind.CLIENT)
    assert commit.parent.span_id == step.get_span_context().span_id
    port = commit.attributes["server.port"]
    assert dict(commit.attributes) == {
        "db.system.name": "statehouse",
        "db.operation.name": "Commit",
        "db.namespace": "default",
        "gen_ai.operation.name": "upsert_memory",
        "gen_ai.memory.store.id": "default/scout",
        "gen_ai.memory.record.id": "goal",
        "gen_ai.memory.record.count": 1,
        "gen_ai.tool.call.id": "call-7",
        "gen_ai.conversation.id": "run-1",
        "server.address": "127.0.0.1",
        "server.port": port,
        "statehouse.commit_ts": commit_ts,
    }
    traced.get("scout", "goal")
    traced.scan_prefix("scout", "")
    traced.get_many("scout", ["goal", "other"])
    with traced.begin_transaction() as tx:
        tx.delete("scout", "goal")
        tx.delete("crew", "goal")
    read, scanned, get_many, deleted = finished = spans()
    assert [span.name for span in finished] == ["search_memory"] * 3 + ["delete_memory"]
    assert read.attributes["gen_ai.memory.record.id"] == "goal"
    assert read.attributes["statehouse.commit_ts"] == commit_ts
    assert scanned.attributes["gen_ai.memory.record.count"] == 1
    assert get_many.attributes["gen_ai.memory.record.count"] == 2
    assert "gen_ai.memory.store.id" not in deleted.attributes
    assert not [span for span in [commit, *finished] if SECRET in span.to_json()]


def test_record_count_is_the_keys_written_or_the_records_read(run_with_client, spans, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_TRACING", "1")

    async def scenario(client):
        async with client.begin_transaction() as tx:
            for key in "abc":
                tx.write("scout", key, 1)
        await client.read(Scan("scout"))

    run_with_client(scenario)
    assert [span.attributes.get("gen_ai.memory.record.count") for span in spans()] == [3, 3]


def test_failed_attempts_are_events_of_one_span(traced, fake, spans):
    traced.put("scout", "goal", 1)
    fake.elect(fake.nodes[1])
    fake.nodes[1].script("Get", Reject(common.REASON_OVERLOADED, SECRET))
    spans()
    assert traced.get("scout", "goal") == 1
    (span,) = spans()
    failures = [event.attributes["error.type"] for event in span.events]
    assert failures[:2] == ["NoLeaderError", "OverloadedError"]
    assert span.status.is_unset
    assert SECRET not in span.to_json()


def test_resumed_replay_is_one_span_and_a_watch_has_none(traced, fake, spans):
    for number in range(3):
        traced.put("scout", "goal", number)
    spans()
    fake.nodes[0].script("Replay", BreakAfter(1))
    assert len(list(traced.replay("scout"))) == 3
    (span,) = spans()
    assert span.name == "search_memory"
    assert {event.name for event in span.events} == {"failed attempt"}
    for _ in traced.watch("scout", after=2):
        break
    assert spans() == []


def test_error_is_recorded_by_type_only(traced, spans):
    traced.put("scout", "goal", 1)
    spans()
    with pytest.raises(ConflictError), traced.begin_transaction() as tx:
        tx.write("scout", "goal", SECRET, if_version=7)
    (span,) = spans()
    assert span.attributes["error.type"] == "ConflictError"
    assert span.status.status_code is trace.StatusCode.ERROR
    assert span.status.description is None
    assert SECRET not in span.to_json()


def test_event_links_to_the_span_of_its_commit(traced, spans):
    traced.put("scout", "goal", 1, extra={"city": "Paris"})
    (span,) = spans()
    (event,) = traced.replay("scout")
    assert event.metadata.extra["city"] == "Paris"
    context = TraceContextTextMapPropagator().extract(event.metadata.extra)
    span_context = trace.get_current_span(context).get_span_context()
    assert (span_context.trace_id, span_context.span_id) == (
        span.context.trace_id,
        span.context.span_id,
    )
    traceparent = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"
    traced.put("scout", "goal", 2, extra={"traceparent": traceparent})
    traced.put("scout", "goal", 3, extra={"long": "x" * 16_370})
    _, explicit, oversized = traced.replay("scout")
    assert explicit.metadata.extra["traceparent"] == traceparent
    assert set(oversized.metadata.extra) == {"long"}


def test_links_store_the_current_span_and_create_none(connect, fake, spans):
    with connect(fake.url, tracing="links") as client:
        client.put("scout", "goal", 1)
        with trace.get_tracer("agent").start_as_current_span("step") as step:
            client.put("scout", "goal", 2)
            outside, inside = client.replay("scout")
    assert [span.name for span in spans()] == ["step"]
    assert not outside.metadata.extra
    assert f"{step.get_span_context().span_id:016x}" in inside.metadata.extra["traceparent"]


def test_an_integration_starts_no_trace_but_its_client_still_does(fake, spans):
    async def write(client):
        await client.put("scout", "goal", 1)

    with Statehouse(fake.url, tracing=True) as client:
        clients = Clients(client)
        clients.run(write)
        assert spans() == []
        with trace.get_tracer("agent").start_as_current_span("step"):
            clients.run(write)
        client.put("scout", "goal", 2)
        assert [span.parent is None for span in spans()] == [False, True, True]
        assert [bool(event.metadata.extra) for event in client.replay("scout")] == [
            False,
            True,
            True,
        ]


def test_retried_commit_is_identical(connect, fake, spans, no_retries):
    with connect(fake.url, tracing=True) as client:
        client.put("scout", "goal", 1)
        spans()
        for node in fake.nodes:
            node.script("Commit", *[DropResponse()] * 50)
        tx = client.begin_transaction()
        tx.write("scout", "goal", 2)
        with no_retries(), pytest.raises(OutcomeUnknownError):
            tx.commit()
        for node in fake.nodes:
            node._scripts.clear()
        assert tx.commit() == 2
        first_commit_span, _ = spans()
        _, event = client.replay("scout")
        assert f"{first_commit_span.context.span_id:016x}" in event.metadata.extra["traceparent"]


def test_concurrent_commit_calls_send_identical_requests(fake, spans):
    async def commit():
        async with AsyncStatehouse(fake.url, tracing=True) as client:
            tx = client.begin_transaction()
            tx.write("scout", "goal", 1)
            return await asyncio.gather(tx.commit(), tx.commit())

    assert asyncio.run(commit()) == [1, 1]


def test_commit_call_that_is_overtaken_by_another_does_not_write_twice(fake, spans, monkeypatch):
    async def commit():
        async with AsyncStatehouse(fake.url, tracing=True) as client:
            tx = client.begin_transaction()
            tx.write("scout", "goal", 1)
            status = cluster.any_status

            async def status_after_other_commit(session):
                monkeypatch.setattr(cluster, "any_status", status)
                assert await tx.commit() == 1
                return await status(session)

            monkeypatch.setattr(cluster, "any_status", status_after_other_commit)
            return await tx.commit()

    assert asyncio.run(commit()) == 1


def test_lease_renewals_have_no_span():
    renewal = state.Operation(namespace="n", agent_id="a", system_change={"lease": {"renew": 7}})
    acquire = state.Operation(namespace="n", agent_id="a", system_change={"lease": {"ttl_us": 7}})
    assert tracing._attributes("Commit", state.CommitRequest(operations=[renewal])) is None
    attributes = tracing._attributes("Commit", state.CommitRequest(operations=[acquire]))
    assert tracing.OPERATION not in attributes


def test_only_tracing_needs_opentelemetry(monkeypatch):
    code = (
        "import sys, statehouse; statehouse.Statehouse();"
        "print([name for name in sys.modules if 'opentelemetry' in name])"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout == "[]\n"
    from statehouse._client.blocking.client import Statehouse

    monkeypatch.delitem(sys.modules, "statehouse._client.session.tracing")
    monkeypatch.delattr("statehouse._client.session.tracing")
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ModuleNotFoundError, match=r'pip install -e "\./sdk\[tracing\]"'):
        Statehouse(tracing=True)
