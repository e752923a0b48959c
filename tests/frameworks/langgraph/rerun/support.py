"""A deterministic agent whose prompt has its user's memories."""

from uuid import uuid4

from langchain.agents import create_agent
from langchain.agents.middleware import dynamic_prompt
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from tests.frameworks.support.langgraph_support import Model

MEMORIES = ("memories", "u1")


def config_of(thread, **settings):
    return {"configurable": {"thread_id": thread, "user_id": "u1", **settings}}


def ask(graph, thread, *texts, **options):
    for text in texts:
        graph.invoke({"messages": [text]}, config_of(thread), **options)


def say(value):
    return {"messages": [("ai", str(value))]}


def call(name, **arguments):
    return AIMessage("", tool_calls=[{"name": name, "args": arguments, "id": uuid4().hex}])


def chain(client, state=MessagesState, store=None, **nodes):
    builder = StateGraph(state).add_sequence(list(nodes.items()))
    builder.add_edge(START, next(iter(nodes)))
    return builder.compile(StatehouseSaver(client), store=store or StatehouseStore(client))


def _reply(messages):
    prompt, _, known = messages[0].text.partition("|")
    if messages[-1].text == "refund me":
        return call("refund", amount=50 if "at most 50" in prompt else 800)
    return AIMessage(f"{'Hi! ' if 'Greet' in prompt else ''}I know {known} ({len(messages)})")


def agent_of(client, prompt="Be kind.", *, refunds=None, middleware=(), saver=None):
    @tool
    def refund(amount: int) -> str:
        """Pay a refund."""
        (refunds if refunds is not None else []).append(amount)
        return "paid"

    @dynamic_prompt
    def with_memories(request):
        known = sorted(item.value["text"] for item in request.runtime.store.search(MEMORIES))
        return f"{prompt}|{known}"

    return create_agent(
        Model(reply=_reply),
        [refund],
        middleware=[with_memories, *middleware],
        checkpointer=saver or StatehouseSaver(client),
        store=StatehouseStore(client),
    )
