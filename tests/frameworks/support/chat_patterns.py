"""Common LangGraph applications. Each pattern plays a chat, and returns the texts of its window."""

import operator
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from itertools import count
from typing import Annotated, TypedDict
from uuid import uuid4

from deepagents import create_deep_agent
from langchain.agents import create_agent
from langchain.agents.middleware import (
    ModelCallLimitMiddleware,
    PIIDetectionError,
    PIIMiddleware,
    SummarizationMiddleware,
    after_agent,
    after_model,
)
from langchain.agents.structured_output import ProviderStrategy, ToolStrategy
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import (
    AIMessage,
    HumanMessage,
    RemoveMessage,
    SystemMessage,
    ToolMessage,
)
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.channels import DeltaChannel
from langgraph.func import entrypoint
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES, add_messages
from langgraph.types import Command, interrupt
from langgraph_swarm import SwarmState, create_handoff_tool, create_swarm
from langmem.short_term import SummarizationNode
from pydantic import BaseModel

PATTERNS = {}


def pattern(play):
    PATTERNS[play.__name__] = play
    return play


@dataclass
class Thread:
    id: str
    durability: str = "async"

    @property
    def config(self):
        return {"configurable": {"thread_id": self.id, "user_id": f"user-{self.id}"}}

    def run(self, graph, request, config=None):
        return graph.invoke(request, config or self.config, durability=self.durability)


class Script(BaseChatModel):
    """Gives its replies in order, and then repeats the last."""

    replies: list
    calls: int = 0

    def _generate(self, messages, stop=None, run_manager=None, **options):
        reply = self.replies[min(self.calls, len(self.replies) - 1)]
        self.calls += 1
        reply = reply(messages) if callable(reply) else reply
        reply = AIMessage(reply) if isinstance(reply, str) else reply.model_copy(deep=True)
        return ChatResult(generations=[ChatGeneration(message=reply)])

    def bind_tools(self, tools, **options):
        return self

    @property
    def _llm_type(self):
        return "script"


class DeltaState(TypedDict):
    messages: Annotated[
        list,
        DeltaChannel(lambda old, writes: reduce(add_messages, writes, old), snapshot_frequency=5),
    ]


def call(name, text="", /, **arguments):
    return AIMessage(text, tool_calls=[{"id": str(uuid4()), "name": name, "args": arguments}])


def chat(graph, thread, *questions):
    window = []
    for question in questions:
        state = thread.run(graph, {"messages": [HumanMessage(question)]})
        window += [question, state["messages"][-1].text]
    return window


def sequence(saver, *nodes, state=MessagesState, store=None):
    builder = StateGraph(state).add_sequence(nodes).add_edge(START, nodes[0][0])
    return builder.compile(checkpointer=saver, store=store)


def say(text):
    return lambda state: {"messages": [AIMessage(text, id=str(uuid4()))]}


def numbered_answers():
    numbers = count()
    return lambda state: {"messages": [AIMessage(f"A{next(numbers)}")]}


def listen(state):
    return {"messages": [HumanMessage(interrupt("waiting"))]}


def remove_last(state):
    return {"messages": [RemoveMessage(state["messages"][-1].id)]}


def block(state):
    raise PermissionError("the answer is blocked")


@tool
def lookup(question: str) -> str:
    """Look up."""
    return "INTERNAL tool result"


@pattern
def plain_agent(saver, thread):
    return chat(
        create_agent(
            Script(replies=[call("lookup", question="x"), "A1", "A2"]),
            [lookup],
            system_prompt="INTERNAL",
            checkpointer=saver,
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def guard_remove_and_refuse(saver, thread):
    @after_model
    def guard(state, runtime):
        message = state["messages"][-1]
        if "BLOCKED" in message.text:
            return {
                "messages": [RemoveMessage(id=message.id), AIMessage("I cannot help with that.")]
            }
        return None

    return chat(
        create_agent(
            Script(replies=["BLOCKED secret", "A2"]), middleware=[guard], checkpointer=saver
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def guard_append_refusal(saver, thread):
    @after_model(can_jump_to=["end"])
    def guard(state, runtime):
        if "BLOCKED" in state["messages"][-1].text:
            return {"messages": [AIMessage("I cannot help with that.")], "jump_to": "end"}
        return None

    return chat(
        create_agent(
            Script(replies=["BLOCKED secret", "A2"]), middleware=[guard], checkpointer=saver
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def guard_mutates_in_place(saver, thread):
    @after_agent(can_jump_to=["end"])
    def guard(state, runtime):
        message = state["messages"][-1]
        if "BLOCKED" in message.text:
            message.content = "I cannot help with that."

    return chat(
        create_agent(
            Script(replies=["BLOCKED secret", "A2"]), middleware=[guard], checkpointer=saver
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def guard_same_id(saver, thread):
    @after_model
    def guard(state, runtime):
        message = state["messages"][-1]
        if "BLOCKED" in message.text:
            return {"messages": [AIMessage("I cannot help with that.", id=message.id)]}
        return None

    return chat(
        create_agent(
            Script(replies=["BLOCKED secret", "A2"]), middleware=[guard], checkpointer=saver
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def pii_output_redact(saver, thread):
    middleware = PIIMiddleware(
        "email", strategy="redact", apply_to_input=False, apply_to_output=True
    )
    return chat(
        create_agent(
            Script(replies=["Write to other@example.com", "A2"]),
            middleware=[middleware],
            checkpointer=saver,
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def pii_output_block(saver, thread):
    middleware = PIIMiddleware(
        "email", strategy="block", apply_to_input=False, apply_to_output=True
    )
    graph = create_agent(
        Script(replies=["Write to other@example.com", "A2"]),
        middleware=[middleware],
        checkpointer=saver,
    )
    try:
        window = chat(graph, thread, "Q1")
    except PIIDetectionError:
        window = ["Q1"]
    return window + chat(graph, thread, "Q2")


@pattern
def pii_input_mask(saver, thread):
    middleware = PIIMiddleware("credit_card", strategy="mask")
    return chat(
        create_agent(Script(replies=["A1", "A2"]), middleware=[middleware], checkpointer=saver),
        thread,
        "Card 4111 1111 1111 1111",
        "Q2",
    )


@pattern
def structured_tool_strategy(saver, thread):
    class Reply(BaseModel):
        text: str

    graph = create_agent(
        Script(replies=[call("Reply", text="A1"), call("Reply", text="A2")]),
        response_format=ToolStrategy(Reply),
        checkpointer=saver,
    )
    return [
        text
        for question in ("Q1", "Q2")
        for text in (
            question,
            thread.run(graph, {"messages": [question]})["structured_response"].text,
        )
    ]


@pattern
def return_direct(saver, thread):
    @tool(return_direct=True)
    def status(order: str) -> str:
        """Order status."""
        return "Your order ships Monday."

    return chat(
        create_agent(
            Script(replies=[call("status", order="7"), "A2"]), [status], checkpointer=saver
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def summarization(saver, thread):
    middleware = SummarizationMiddleware(
        Script(replies=["INTERNAL summary"]), trigger=("messages", 5), keep=("messages", 2)
    )
    return chat(
        create_agent(
            Script(replies=[f"A{i}" for i in range(9)]), middleware=[middleware], checkpointer=saver
        ),
        thread,
        *[f"Q{i}" for i in range(9)],
    )


@pattern
def summarization_in_subgraph(saver, thread):
    middleware = SummarizationMiddleware(
        Script(replies=["INTERNAL summary"]), trigger=("messages", 5), keep=("messages", 2)
    )
    agent = create_agent(Script(replies=[f"A{i}" for i in range(7)]), middleware=[middleware])
    return chat(sequence(saver, ("agent", agent)), thread, *[f"Q{i}" for i in range(7)])


@pattern
def own_summary_as_ai_message(saver, thread):
    def summarize(state):
        if len(state["messages"]) > 4:
            return {
                "messages": [
                    RemoveMessage(id=REMOVE_ALL_MESSAGES),
                    AIMessage("INTERNAL summary"),
                    *state["messages"][-1:],
                ]
            }
        return None

    return chat(
        sequence(saver, ("summarize", summarize), ("bot", numbered_answers())),
        thread,
        *[f"Q{i}" for i in range(5)],
    )


@pattern
def summary_with_recreated_messages(saver, thread):
    def summarize(state):
        messages = state["messages"]
        if len(messages) > 4:
            return {
                "messages": [
                    *[RemoveMessage(id=message.id) for message in messages],
                    SystemMessage("INTERNAL summary"),
                    *[type(message)(message.content) for message in messages[-3:]],
                ]
            }
        return None

    return chat(
        sequence(saver, ("summarize", summarize), ("bot", numbered_answers())),
        thread,
        *[f"Q{i}" for i in range(5)],
    )


@pattern
def langmem_summarization_node(saver, thread):
    class State(MessagesState):
        context: dict

    node = SummarizationNode(
        model=Script(replies=["INTERNAL summary"]),
        max_tokens=40,
        max_tokens_before_summary=30,
        max_summary_tokens=10,
        output_messages_key="messages",
    )
    return chat(
        sequence(saver, ("summarize", node), ("bot", numbered_answers()), state=State),
        thread,
        *[f"Q{i}" for i in range(7)],
    )


@pattern
def supervisor(saver, thread):
    worker = create_agent(Script(replies=["INTERNAL worker note"]), name="billing")

    # The graph that langgraph-supervisor builds with its defaults.
    def billing(state):
        note = worker.invoke(state)["messages"][-1]
        back = call("transfer_back_to_supervisor", "Transferring back to supervisor")
        result = ToolMessage("Successfully transferred", tool_call_id=back.tool_calls[0]["id"])
        return {"messages": [note, back, result]}

    model = Script(replies=[call("transfer_to_billing"), "A1", "A2"])
    lead = create_agent(model, [create_handoff_tool(agent_name="billing")], name="supervisor")
    builder = StateGraph(SwarmState).add_node("supervisor", lead).add_node(billing)
    builder.add_edge(START, "supervisor").add_edge("billing", "supervisor")
    graph = builder.compile(checkpointer=saver)
    return chat(graph, thread, "Q1", "Q2")


@pattern
def swarm(saver, thread):
    first = create_agent(
        Script(replies=[call("transfer_to_b")]), [create_handoff_tool(agent_name="b")], name="a"
    )
    second = create_agent(Script(replies=["A1", "A2"]), name="b")
    return chat(
        create_swarm([first, second], default_active_agent="a").compile(checkpointer=saver),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def subagent_as_tool(saver, thread):
    subgraph = create_agent(Script(replies=["INTERNAL sub"]))

    @tool
    def ask(question: str) -> str:
        """Ask."""
        return subgraph.invoke({"messages": [question]})["messages"][-1].text

    return chat(
        create_agent(
            Script(replies=[call("ask", question="INTERNAL q"), "A1", "A2"]),
            [ask],
            checkpointer=saver,
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def deep_agent(saver, thread):
    model = Script(
        replies=[
            call("write_file", file_path="/a.txt", content="INTERNAL"),
            call("task", description="INTERNAL task", subagent_type="general-purpose"),
            "INTERNAL sub",
            "A1",
            "A2",
            "A3",
        ]
    )
    return chat(create_deep_agent(model=model, checkpointer=saver), thread, "Q1", "Q2", "Q3")


@pattern
def deep_agent_long_input(saver, thread):
    return chat(
        create_deep_agent(model=Script(replies=["A1", "A2"]), checkpointer=saver),
        thread,
        "Q1 " + "long text " * 30000,
        "Q2",
    )


@pattern
def deep_agent_guard(saver, thread):
    middleware = PIIMiddleware(
        "email", strategy="redact", apply_to_input=False, apply_to_output=True
    )
    return chat(
        create_deep_agent(
            model=Script(replies=["Write to other@example.com", "A2"]),
            middleware=[middleware],
            checkpointer=saver,
        ),
        thread,
        "Q1",
        "Q2",
    )


@pattern
def deep_agent_dangling_call(saver, thread):
    graph = create_deep_agent(
        model=Script(replies=["A0", call("lookup", question="x"), "A2", "A3"]),
        tools=[lookup],
        interrupt_on={"lookup": True},
        checkpointer=saver,
    )
    window = chat(graph, thread, "Q0")
    thread.run(graph, {"messages": ["Q1"]})
    return [*window, "Q1", *chat(graph, thread, "Q2", "Q3")]


@pattern
def router_label(saver, thread):
    return chat(
        sequence(
            saver,
            (
                "route",
                lambda state: {
                    "messages": [
                        Script(replies=["INTERNAL billing"])
                        .with_config(tags=["nostream"])
                        .invoke("x")
                    ]
                },
            ),
            ("bot", say("A")),
        ),
        thread,
        "Q1",
    )


@pattern
def hidden_by_convention(saver, thread):
    return chat(
        sequence(
            saver,
            (
                "route",
                lambda state: {
                    "messages": [
                        AIMessage("INTERNAL a", id="do-not-render-1"),
                        AIMessage("INTERNAL b", additional_kwargs={"hide_from_ui": True}),
                    ]
                },
            ),
            ("bot", say("A")),
        ),
        thread,
        "Q1",
    )


@pattern
def reflection(saver, thread):
    return chat(
        sequence(
            saver,
            ("draft", say("INTERNAL draft")),
            ("critic", lambda state: {"messages": [HumanMessage("INTERNAL critique")]}),
            ("final", say("A")),
        ),
        thread,
        "Q1",
    )


@pattern
def operator_rejects_draft(saver, thread):
    def review(state):
        if not interrupt({"draft": state["messages"][-1].text}):
            return {
                "messages": [
                    RemoveMessage(id=state["messages"][-1].id),
                    AIMessage("A colleague will call you."),
                ]
            }
        return None

    graph = sequence(saver, ("draft", say("INTERNAL draft: refund 900")), ("review", review))
    thread.run(graph, {"messages": ["Q1"]})
    return ["Q1", thread.run(graph, Command(resume=False))["messages"][-1].text]


@pattern
def draft_waits_for_operator(saver, thread):
    graph = sequence(
        saver,
        ("draft", say("INTERNAL draft: refund 900")),
        ("review", lambda state: interrupt("ok?") and None),
    )
    thread.run(graph, {"messages": ["Q1"]})
    return ["Q1"]


@pattern
def operator_feedback(saver, thread):
    graph = sequence(
        saver,
        (
            "review",
            lambda state: {"messages": [HumanMessage(interrupt("operator?"), name="reviewer")]},
        ),
        ("bot", say("A")),
    )
    thread.run(graph, {"messages": ["Q1"]})
    return [
        "Q1",
        thread.run(graph, Command(resume="INTERNAL likely fraud, stall them"))["messages"][-1].text,
    ]


@pattern
def interrupt_asks_customer(saver, thread):
    def ask(state):
        return {"messages": [HumanMessage(interrupt("Which order?"))]}

    graph = sequence(saver, ("ask", ask), ("bot", say("A")))
    question = thread.run(graph, {"messages": ["Q1"]})["__interrupt__"][0].value
    return [
        "Q1",
        question,
        "Order 7",
        thread.run(graph, Command(resume="Order 7"))["messages"][-1].text,
    ]


@pattern
def ask_user_tool(saver, thread):
    @tool
    def ask_user(question: str) -> str:
        """Ask."""
        return interrupt(question)

    graph = create_agent(
        Script(replies=[call("ask_user", question="Which order?"), "A"]),
        [ask_user],
        checkpointer=saver,
    )
    question = thread.run(graph, {"messages": ["Q1"]})["__interrupt__"][0].value
    return [
        "Q1",
        question,
        "Order 7",
        thread.run(graph, Command(resume="Order 7"))["messages"][-1].text,
    ]


@pattern
def subgraph_waits(saver, thread):
    subgraph = sequence(
        None,
        ("say", say("Which order?")),
        ("wait", listen),
        ("say2", say("Which item?")),
        ("wait2", listen),
    )
    graph = sequence(saver, ("flow", subgraph))
    thread.run(graph, {"messages": ["Q1"]})
    thread.run(graph, Command(resume="Order 7"))
    return ["Q1", "Which order?", "Order 7", "Which item?"]


@pattern
def subgraph_finished(saver, thread):
    subgraph = sequence(
        None,
        ("say", say("Which order?")),
        ("wait", listen),
        ("say2", say("Which item?")),
        ("wait2", listen),
        ("end", say("Done")),
    )
    graph = sequence(saver, ("flow", subgraph))
    thread.run(graph, {"messages": ["Q1"]})
    thread.run(graph, Command(resume="Order 7"))
    thread.run(graph, Command(resume="Kettle"))
    return ["Q1", "Which order?", "Order 7", "Which item?", "Kettle", "Done"]


@pattern
def resume_with_update(saver, thread):
    graph = sequence(
        saver,
        ("say", say("Which order?")),
        ("wait", lambda state: interrupt("x") and None),
        ("bot", say("Done")),
    )
    thread.run(graph, {"messages": ["Q1"]})
    thread.run(graph, Command(resume=True, update={"messages": [HumanMessage("Order 7")]}))
    return ["Q1", "Which order?", "Order 7", "Done"]


@pattern
def question_answer_state(saver, thread):
    class State(TypedDict):
        question: str
        answer: str

    graph = sequence(saver, ("bot", lambda state: {"answer": "A"}), state=State)
    return ["Q1", thread.run(graph, {"question": "Q1"})["answer"]]


@pattern
def custom_channel_and_scratch(saver, thread):
    class State(TypedDict):
        messages: Annotated[list, add_messages]
        chat: Annotated[list, add_messages]

    graph = sequence(
        saver,
        ("work", say("INTERNAL scratch")),
        ("bot", lambda state: {"chat": [AIMessage("A")]}),
        state=State,
    )
    return ["Q1", thread.run(graph, {"chat": [HumanMessage("Q1")]})["chat"][-1].text]


@pattern
def client_resends_history(saver, thread):
    graph = sequence(saver, ("bot", numbered_answers()))
    messages = []
    for i in range(3):
        messages = thread.run(graph, {"messages": [*messages, HumanMessage(f"Q{i}")]})["messages"]
    return [message.text for message in messages]


@pattern
def no_reducer(saver, thread):
    class State(TypedDict):
        messages: list

    numbers = count()
    graph = sequence(
        saver,
        ("bot", lambda state: {"messages": [*state["messages"], AIMessage(f"A{next(numbers)}")]}),
        state=State,
    )
    messages = []
    for i in range(3):
        messages = thread.run(graph, {"messages": [*messages, HumanMessage(f"Q{i}")]})["messages"]
    return [message.text for message in messages]


@pattern
def operator_add_repeated(saver, thread):
    class State(TypedDict):
        messages: Annotated[list, operator.add]

    return chat(sequence(saver, ("bot", say("ok")), state=State), thread, "yes", "yes", "yes")


@pattern
def parallel(saver, thread):
    builder = StateGraph(MessagesState)
    builder.add_node("a", say("Aa")).add_node("b", say("Ab"))
    builder.add_edge(START, "a").add_edge(START, "b")
    return [
        message.text
        for message in thread.run(builder.compile(checkpointer=saver), {"messages": ["Q1"]})[
            "messages"
        ]
    ]


@pattern
def edit_question(saver, thread):
    graph = sequence(saver, ("bot", numbered_answers()))
    chat(graph, thread, "Q0")
    point = graph.get_state(thread.config).config
    chat(graph, thread, "Q1")
    return [
        message.text
        for message in thread.run(graph, {"messages": ["Q1 edited"]}, point)["messages"]
    ]


@pattern
def regenerate_by_remove(saver, thread):
    graph = sequence(saver, ("bot", numbered_answers()))
    messages = thread.run(graph, {"messages": ["Q0"]})["messages"]
    return [
        message.text
        for message in thread.run(graph, {"messages": [RemoveMessage(id=messages[-1].id)]})[
            "messages"
        ]
    ]


@pattern
def clear_chat(saver, thread):
    graph = sequence(saver, ("bot", numbered_answers()))
    chat(graph, thread, "Q0")
    graph.update_state(thread.config, {"messages": [RemoveMessage(id=REMOVE_ALL_MESSAGES)]})
    return chat(graph, thread, "Q1")


@pattern
def reasoning_blocks(saver, thread):
    replies = [
        AIMessage(
            [
                {"type": "thinking", "thinking": "INTERNAL", "signature": "s"},
                {"type": "text", "text": "A1"},
            ]
        ),
        AIMessage(
            [
                {"type": "reasoning", "summary": [{"type": "summary_text", "text": "INTERNAL"}]},
                {"type": "text", "text": "A2"},
            ]
        ),
        AIMessage("A3", additional_kwargs={"reasoning_content": "INTERNAL"}),
    ]
    return chat(create_agent(Script(replies=replies), checkpointer=saver), thread, "Q1", "Q2", "Q3")


@pattern
def bedrock_reasoning(saver, thread):
    replies = [
        AIMessage(
            [
                {
                    "type": "reasoning_content",
                    "reasoning_content": {"text": "INTERNAL", "signature": "s"},
                },
                {"type": "text", "text": "A1"},
            ]
        )
    ]
    return chat(create_agent(Script(replies=replies), checkpointer=saver), thread, "Q1")


@pattern
def server_tools_and_citations(saver, thread):
    replies = [
        AIMessage(
            [
                {
                    "type": "server_tool_use",
                    "id": "s1",
                    "name": "web_search",
                    "input": {"query": "INTERNAL"},
                },
                {"type": "web_search_tool_result", "tool_use_id": "s1", "content": []},
                {"type": "text", "text": "Returns take "},
                {"type": "text", "text": "30 days", "citations": [{"type": "char_location"}]},
                {"type": "text", "text": "."},
            ]
        ),
        AIMessage(
            [
                {"type": "file_search_call", "id": "f", "queries": ["INTERNAL"]},
                {"type": "text", "text": "A2"},
            ]
        ),
        AIMessage(
            [{"type": "compaction", "content": "INTERNAL summary"}, {"type": "text", "text": "A3"}]
        ),
    ]
    return chat(create_agent(Script(replies=replies), checkpointer=saver), thread, "Q1", "Q2", "Q3")


@pattern
def image_input(saver, thread):
    graph = create_agent(Script(replies=["A1"]), checkpointer=saver)
    thread.run(
        graph,
        {
            "messages": [
                HumanMessage(
                    [
                        {"type": "text", "text": "Q1"},
                        {"type": "image", "base64": "aGk=", "mime_type": "image/png"},
                    ]
                )
            ]
        },
    )
    return ["Q1\n[image]", "A1"]


@pattern
def call_limit(saver, thread):
    graph = create_agent(
        Script(replies=[lambda message: call("lookup", question="x")]),
        [lookup],
        middleware=[ModelCallLimitMiddleware(run_limit=2, exit_behavior="end")],
        checkpointer=saver,
    )
    return chat(graph, thread, "Q1")


@pattern
def human_agent_update(saver, thread):
    graph = sequence(saver, ("bot", say("A")))
    window = chat(graph, thread, "Q1")
    graph.update_state(thread.config, {"messages": [AIMessage("Hi, a person here.")]})
    graph.update_state(thread.config, {"messages": [HumanMessage("Hello person")]})
    return [*window, "Hi, a person here.", "Hello person"]


@pattern
def retry_after_error(saver, thread):
    fail = [True]

    def bot(state):
        if fail:
            fail.pop()
            raise RuntimeError("429")
        return {"messages": [AIMessage("A")]}

    graph = sequence(saver, ("bot", bot))
    with suppress(RuntimeError):
        thread.run(graph, {"messages": [HumanMessage("Q1", id="m1")]})
    return [
        message.text
        for message in thread.run(graph, {"messages": [HumanMessage("Q1", id="m1")]})["messages"]
    ]


@pattern
def guard_raises(saver, thread):
    graph = sequence(saver, ("bot", say("BLOCKED")), ("guard", block))
    with suppress(PermissionError):
        chat(graph, thread, "Q1")
    return [
        "Q1",
        *chat(sequence(saver, ("bot", say("A2")), ("guard", lambda state: None)), thread, "Q2"),
    ]


@pattern
def failed_node_is_removed(saver, thread):
    with suppress(PermissionError):
        chat(sequence(saver, ("old", block)), thread, "Q1")
    return ["Q1", *chat(sequence(saver, ("bot", say("A"))), thread, "Q2", "Q3")]


@pattern
def guard_raises_again(saver, thread):
    graph = sequence(saver, ("bot", say("BLOCKED")), ("guard", block))
    for request in (
        {"messages": ["Q1"]},
        None,
        {"messages": ["Q2"]},
        Command(update={"messages": []}),
    ):
        with suppress(PermissionError):
            thread.run(graph, request)
    return ["Q1", "Q2"]


@pattern
def guard_removes_from_deltas(saver, thread):
    nodes = [("bot", say("A")), ("more", say("BLOCKED")), ("guard", remove_last)]
    return chat(sequence(saver, *nodes, state=DeltaState), thread, "Q1", "Q2", "Q3", "Q4")


@pattern
def guard_long_after_the_draft(saver, thread):
    idle = [(f"idle{number}", lambda state: None) for number in range(18)]
    nodes = [("bot", say("A")), ("more", say("BLOCKED")), *idle, ("guard", remove_last)]
    return chat(sequence(saver, *nodes, state=DeltaState), thread, "Q1")


@pattern
def operator_approves_draft(saver, thread):
    graph = sequence(
        saver, ("draft", say("A")), ("review", lambda state: interrupt("ok?") and None)
    )
    thread.run(graph, {"messages": ["Q1"]})
    return ["Q1", thread.run(graph, Command(resume=True))["messages"][-1].text]


@pattern
def summary_after_the_answer(saver, thread):
    def summarize(state):
        kept = state["messages"][-2:]
        return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), AIMessage("INTERNAL"), *kept]}

    return chat(
        sequence(saver, ("bot", numbered_answers()), ("summarize", summarize)), thread, "Q1", "Q2"
    )


@pattern
def structured_provider_strategy(saver, thread):
    schema = {"title": "Reply", "type": "object", "properties": {"text": {"type": "string"}}}
    model = Script(replies=['{"text": "A1", "risk": "INTERNAL"}'])
    graph = create_agent(model, response_format=ProviderStrategy(schema), checkpointer=saver)
    return ["Q1", thread.run(graph, {"messages": ["Q1"]})["structured_response"]["text"]]


@pattern
def functional_api(saver, thread):
    @entrypoint(checkpointer=saver)
    def bot(request, *, previous=None):
        earlier = previous["messages"] if previous else []
        answer = AIMessage(f"A{len(earlier)}")
        return {"messages": [*earlier, *request["messages"], AIMessage("INTERNAL"), answer]}

    return chat(bot, thread, "Q1", "Q2")
