"""Next to Langfuse or OpenInference, a run is one trace, and its commits link to no other."""

import asyncio
import threading
from contextlib import nullcontext

import pytest
from langchain_core.language_models import FakeListChatModel
from langfuse import Langfuse
from langfuse.langchain import CallbackHandler
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from openinference.instrumentation.langchain import LangChainInstrumentor
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from statehouse._client.session import tracing
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._runtime import contract

from tests.helpers.selection import slow


@pytest.fixture(scope="module")
def provider():
    return TracerProvider()


@pytest.fixture(scope="module")
def langfuse(provider):
    client = Langfuse(
        public_key="pk",
        secret_key="sk",
        base_url="http://127.0.0.1:1",
        tracer_provider=provider,
        span_exporter=InMemorySpanExporter(),
    )
    yield client
    client.shutdown()


@pytest.fixture
def exporter(provider, monkeypatch):
    # In place of the global provider, which would make later tests' frameworks record spans.
    monkeypatch.setattr(tracing, "_tracer", provider.get_tracer("statehouse"))
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return exporter


@pytest.fixture(params=["langfuse", "openinference"])
def tracer(request, provider, langfuse):
    """The tracer's name, its additions to a run's config, and a function that opens a span."""
    if request.param == "langfuse":
        config = {"callbacks": [CallbackHandler()], "metadata": {"langfuse_session_id": "ada"}}
        yield request.param, config, langfuse.start_as_current_observation
    else:
        LangChainInstrumentor().instrument(tracer_provider=provider)
        yield request.param, {}, provider.get_tracer("my-agent").start_as_current_span
        LangChainInstrumentor().uninstrument()


def answer(state):
    get_store().put(("ada",), "asked", {"count": len(state["messages"])})
    return {"messages": [FakeListChatModel(responses=["North."]).invoke(state["messages"])]}


@pytest.mark.parametrize("mode", [True, "links"])
@pytest.mark.parametrize("is_enclosed", [False, True])
@pytest.mark.parametrize("method", ["invoke", *slow(["ainvoke"])])
def test_a_run_is_one_trace(statehouse, exporter, tracer, method, is_enclosed, mode):
    name, config, open_span = tracer
    arguments = {"messages": ["Where is water?"]}, {"configurable": {"thread_id": "ada"}, **config}
    saver, store = StatehouseSaver(tracing=mode), StatehouseStore(tracing=mode)
    graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    app = graph.compile(checkpointer=saver, store=store)

    async def ainvoke():
        async with saver, store:
            await app.ainvoke(*arguments)

    with saver, store, open_span(name="turn") if is_enclosed else nullcontext():
        app.invoke(*arguments) if method == "invoke" else asyncio.run(ainvoke())

    spans = exporter.get_finished_spans()
    (model_call,) = [span for span in spans if span.name == "FakeListChatModel"]
    assert {span.context.trace_id for span in spans} == {model_call.context.trace_id}
    assert any(span.attributes.get("session.id") == "ada" for span in spans)

    def links_of(agent_id):
        events = statehouse.replay(agent_id)
        return {event.metadata.extra.get("traceparent", "")[3:35] for event in events}

    trace_id = trace.format_trace_id(model_call.context.trace_id)
    are_checkpoints_linked = is_enclosed or (name, method) == ("langfuse", "invoke")
    is_node_linked = are_checkpoints_linked or name == "openinference"
    assert links_of("ada") == {trace_id if are_checkpoints_linked else ""}
    assert links_of("store/ada") == {trace_id if is_node_linked else ""}
    has_our_spans = any(span.instrumentation_scope.name == "statehouse" for span in spans)
    assert has_our_spans == (is_node_linked and mode is True)


def test_the_savers_self_test_is_not_traced(statehouse, exporter, tracer, monkeypatch):
    monkeypatch.setattr(contract, "_has_passed", threading.Event())
    StatehouseSaver(statehouse)
    assert contract._has_passed.is_set()
    assert [span.name for span in exporter.get_finished_spans()] == []
