"""A chat that the application cleared is gone from `chat_history`, and from nothing else."""

from uuid import uuid4

import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, SystemMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from statehouse.conversations._chat_history.answers import answers_in
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations
from tests.frameworks.support.conversation_data import CHANNELS, config, state_of
from tests.helpers.chat_history import history_of

THREAD = config("t")
ALL = RemoveMessage(REMOVE_ALL_MESSAGES)


class WithSummary(MessagesState):
    summary: str


def bot(client, state=WithSummary):
    def reply(state):
        return {"messages": [AIMessage(f"re:{state['messages'][-1].text}", id=str(uuid4()))]}

    builder = StateGraph(state).add_node(reply).add_edge(START, "reply")
    return builder.compile(StatehouseSaver(client))


def ask(graph, *questions, thread=THREAD):
    for question in questions:
        state = graph.invoke({"messages": [HumanMessage(question, id=question)]}, thread)
    return state["messages"]


@pytest.mark.parametrize("channel", CHANNELS)
@pytest.mark.parametrize("is_one_by_one", [False, True])
def test_the_history_begins_after_the_chat_was_cleared(statehouse, channel, is_one_by_one):
    graph = bot(statehouse, state_of(channel))
    messages = ask(graph, "a", "b")
    removals = [RemoveMessage(message.id) for message in messages] if is_one_by_one else [ALL]
    graph.update_state(THREAD, {"messages": removals})
    assert history_of(statehouse, "t") == ""

    texts = [message.text for message in ask(graph, *"cdefghi")]
    assert history_of(statehouse, "t") == " ".join(texts)
    assert history_of(statehouse, "t", include=["abandoned", "trimmed"]) == " ".join(texts)
    answers = answers_in(conversations.read(statehouse, "t", limit=None).steps)
    assert [item.message.text for item in answers[:2]] == ["re:a", "re:b"]


@pytest.mark.parametrize(
    "update",
    [
        {"messages": [ALL], "summary": "They said a."},
        {"messages": [ALL, SystemMessage("They said a.")]},
        {"messages": [RemoveMessage("a")]},
    ],
    ids=["summary field", "summary message", "trim"],
)
def test_a_shortened_chat_shows_in_full_until_it_is_cleared(statehouse, update):
    graph = bot(statehouse)
    ask(graph, "a")
    graph.update_state(THREAD, update)
    graph.update_state(THREAD, {"summary": ""})
    assert history_of(statehouse, "t") == "a re:a"

    graph.update_state(THREAD, {"messages": [ALL], "summary": ""})
    assert history_of(statehouse, "t") == ""


def test_a_cursor_outlasts_new_turns_but_not_a_clearing(statehouse):
    def page(before):
        return conversations.chat_history(statehouse, "t", limit=2, before=before)

    graph = bot(statehouse)
    ask(graph, "x")
    graph.update_state(THREAD, {"messages": [ALL]})
    ask(graph, *"abcdefghij")
    cursors = [page(None).earlier]
    while earlier := page(cursors[-1]).earlier:
        cursors.append(earlier)

    ask(graph, "k")
    assert [page(cursor).messages[0].text for cursor in cursors] == list("ihgfedcba")

    graph.update_state(THREAD, {"messages": [ALL]})
    ask(graph, *"lmnopqr")
    assert {(found.messages, found.earlier) for found in map(page, cursors)} == {((), None)}


def test_removing_the_last_turn_clears_nothing(statehouse):
    graph = bot(statehouse)
    removals = [RemoveMessage(message.id) for message in ask(graph, "a", "b")[2:]]
    graph.update_state(THREAD, {"messages": removals})
    assert history_of(statehouse, "t") == "a re:a b re:b"


def test_time_travel_undoes_a_clearing(statehouse):
    graph = bot(statehouse)
    ask(graph, "a")
    before = graph.get_state(THREAD).config
    graph.update_state(THREAD, {"messages": [ALL]})
    ask(graph, "b", thread=before)

    assert history_of(statehouse, "t") == "a re:a b re:b"
    assert history_of(statehouse, "t", include=["abandoned"]) == "a re:a b re:b"
