"""Small bots that call a model, and ways to read the requests that were recorded."""

from contextlib import suppress

from langchain_core.language_models import FakeListChatModel
from langchain_core.language_models.fake_chat_models import FakeListChatModelError
from langchain_core.messages import AIMessage, SystemMessage
from statehouse.cli import main
from statehouse.integrations.langgraph import read_requests
from statehouse.integrations.langgraph._decoder.requests import read_step_record, steps_by_end

from statehouse import conversations
from tests.frameworks.support.langgraph_support import Model, graph_of

RULES = "\n".join(f"Rule {number}: be kind, and keep your answers short." for number in range(20))
RECORDS = "langgraph/request/"


def config_of(thread="t"):
    return {"configurable": {"thread_id": thread, "user_id": thread}}


def say(graph, *texts, thread="t", **options):
    for text in texts:
        graph.invoke({"messages": [text]}, config_of(thread), **options)


def scripted(given=None):
    """A model without a server. It appends the texts of each request to `given`."""

    def reply(messages):
        if given is not None:
            given.append([message.text for message in messages])
        return AIMessage(f"You said {messages[-1].text[:20]}")

    return Model(reply=reply)


def bot(saver, model=None, *, prompt=lambda: RULES, keep=1000):
    """Gives its model a prompt and the last `keep` messages."""
    model = model or scripted()

    def answer(state):
        return {"messages": [model.invoke([SystemMessage(prompt()), *state["messages"][-keep:]])]}

    return graph_of(answer, checkpointer=saver)


def unlucky_bot(saver):
    """In each turn, one call fails, and the stream of the next breaks off after "Half"."""

    def answer(state):
        for chunk_count in (0, len("Half")):
            model = FakeListChatModel(responses=["Halfway"], error_on_chunk_number=chunk_count)
            with suppress(FakeListChatModelError):
                list(model.stream(state["messages"]))
        return {"messages": [AIMessage("Sorry.")]}

    return graph_of(answer, checkpointer=saver)


def steps_of(client, thread="t"):
    return list(steps_by_end(conversations.read(client, thread).all_steps))


def recorded(client, thread="t", **options):
    """Return the requests of all steps of a thread."""
    steps = steps_of(client, thread)
    return [request for step in steps for request in read_requests(client, thread, step, **options)]


def recorded_replies(client, thread="t", **options):
    """Return the replies of all steps of a thread."""
    records = [
        read_step_record(client, thread, step, **options) for step in steps_of(client, thread)
    ]
    return [reply for record in records for call in record.calls for reply in call.replies()]


def texts_of(request):
    return [message["content"] for message in request.messages]


def explain(capsys, *arguments, code=0):
    """Return what `explain` printed, with single spaces."""
    capsys.readouterr()
    assert main.run(["explain", *arguments]) == code
    printed = capsys.readouterr()
    return " ".join((printed.out + printed.err).split())
