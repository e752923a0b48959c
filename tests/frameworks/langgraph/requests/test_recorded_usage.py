"""A run's tokens are those that its models reported, whatever its nodes did with the replies."""

import pytest
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.conversations._threads.outlining import read_outline
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations


class State(MessagesState):
    draft: AIMessage


def reply_of(tokens):
    usage = tokens and {"input_tokens": tokens, "output_tokens": 1, "total_tokens": tokens + 1}
    return AIMessage("Fine.", usage_metadata=usage)


def call(tokens):
    return GenericFakeChatModel(messages=iter([reply_of(tokens)])).invoke("Hello")


def subgraph_of(node, checkpointer):
    return StateGraph(State).add_node("inner", node).add_edge(START, "inner").compile(checkpointer)


def route(_):
    call(100)


FIRST_NODES = {
    "returns the reply": (lambda _: {"messages": [call(100)]}, 120),
    "returns its text": (lambda _: {"messages": [AIMessage(call(100).content)]}, 120),
    "only routes": (route, 120),
    "returns one of two": (lambda _: {"messages": [[call(100), call(100)][1]]}, 220),
    "leaves it to the next node": (lambda _: {"draft": call(100)}, 120),
    "calls another library": (lambda _: {"messages": [reply_of(100)]}, 120),
    "calls no model": (lambda _: {"messages": [AIMessage("One moment.")]}, 20),
    "is a subgraph": (subgraph_of(route, None), 120),
    "is a subgraph without checkpoints": (subgraph_of(route, False), 120),
    "gets no usage": (lambda _: {"messages": [AIMessage(call(None).content)]}, None),
    "adds up two calls": (lambda _: call(60) and call(40) and {"messages": [reply_of(100)]}, None),
}


@pytest.mark.parametrize(("first", "input_tokens"), FIRST_NODES.values(), ids=FIRST_NODES)
def test_the_sdk_the_export_and_the_console_count_each_call_once(statehouse, first, input_tokens):
    def answer(state):
        return {"messages": [*filter(None, [state.get("draft")]), call(20)]}

    builder = StateGraph(State).add_sequence([("first", first), answer]).add_edge(START, "first")
    graph = builder.compile(StatehouseSaver(statehouse, record_requests=True))
    graph.invoke({"messages": ["Hello"]}, {"configurable": {"thread_id": "t"}})

    (run,) = conversations.find_runs(statehouse)
    assert run.input_tokens == input_tokens
    totals = read_outline(statehouse, "t", statehouse.head().commit_ts).totals
    assert totals.lacks_calls == (input_tokens is None)
    assert totals.tokens == sum(
        item.input_tokens + item.output_tokens for item in run.tokens.values()
    )
    (read,) = conversations.read(statehouse, "t").runs
    assert read.usage == run.tokens


def test_a_reply_that_is_shown_after_an_approval_counts_in_the_run_that_asked_for_it(statehouse):
    def show(state):
        interrupt("Send it?")
        return {"messages": [state["draft"]]}

    builder = StateGraph(State).add_sequence([("write", lambda _: {"draft": call(100)}), show])
    saver = StatehouseSaver(statehouse, record_requests=True)
    graph = builder.add_edge(START, "write").compile(saver)
    for value in ({"messages": ["Hello"]}, Command(resume=True)):
        graph.invoke(value, {"configurable": {"thread_id": "t"}})
    runs = conversations.read(statehouse, "t").runs
    assert [[reply.usage.input_tokens for reply in run.responses] for run in runs] == [[100], []]
