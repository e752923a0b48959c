"""A graph that gets its user only in `context=`, as LangGraph's memory-agent template does."""

from dataclasses import dataclass
from uuid import uuid4

from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import Runtime
from langgraph.types import interrupt

from tests.frameworks.conversations.applications._langgraph import (
    Model,
    ask,
    persistence,
    run_code,
    thread_of,
)


@dataclass
class Context:
    user_id: str


def reply(state, runtime: Runtime[Context]):
    question, namespace = state["messages"][-1].text, ("memories", runtime.context.user_id)
    runtime.store.search(namespace)
    if "phone" not in question or interrupt("May I remember your number?") == "yes":
        runtime.store.put(namespace, str(uuid4()), {"content": question})
    return {"messages": [Model().invoke(state["messages"])]}


def build(**persistence):
    builder = StateGraph(MessagesState, context_schema=Context)
    return builder.add_node(reply).add_edge(START, "reply").compile(**persistence)


def run(url, namespace):
    questions = {
        "ada": ["I live in Oslo", "My phone number is new"],
        "bob": ["I prefer green tea", "Which kettle suits me?"],
    }
    with persistence(url, namespace) as arguments:
        graph = build(**arguments)
        for user, texts in questions.items():
            config = {"configurable": {"thread_id": f"chat-{user}"}}
            ask(graph, config, *texts, context=Context(user))
        return [thread_of(graph, f"chat-{user}", user=user) for user in questions]


def resume(url, namespace, thread, code):
    with persistence(url, namespace) as arguments:
        graph = build(**arguments)
        code = code.replace("config)", "config, context=context)")
        run_code(graph, code, answer="yes", context=Context("ada"))
        return thread_of(graph, thread.agent_id, user="ada")


def spread(url, namespace, text):
    with persistence(url, namespace) as arguments:
        graph, questions = build(**arguments), {"source": f"I live in {text}", "reader": "Hello"}
        for name, question in questions.items():
            ask(graph, {"configurable": {"thread_id": name}}, question, context=Context("cy"))
        return tuple(thread_of(graph, name, user="cy") for name in questions)
