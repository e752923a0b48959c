"""What the tools say about a thread that an older LangGraph or another serializer has written."""

import json
import re
import sys
import zlib
from itertools import chain
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from click.testing import CliRunner
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.ephemeral_value import EphemeralValue
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, StateGraph, add_messages
from statehouse.cli.main import cli
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import Statehouse, conversations
from tests.frameworks.langgraph.oldest_support import OLDEST, run_with
from tests.frameworks.support.release_support import encrypting

THREAD = {"configurable": {"thread_id": "t"}}
LIST = Annotated[list, add_messages]


@pytest.fixture
def client(url):
    with Statehouse(url, uuid4().hex) as client:
        yield client


@pytest.fixture
def statehousectl(url, client):
    def run(*arguments):
        variables = {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": client.namespace}
        result = CliRunner().invoke(cli, arguments, env=variables)
        assert result.exit_code == 0, result.output
        return result

    return run


class OlderSaver(StatehouseSaver):
    """Stores an update as LangGraph 1.2.8 does: it lists no delta channel."""

    def put(self, config, checkpoint, metadata, new_versions):
        if metadata["source"] in ("update", "fork"):
            metadata = dict(metadata)
            metadata.pop("counters_since_delta_snapshot", None)
        return super().put(config, checkpoint, metadata, new_versions)


class Compressing(JsonPlusSerializer):
    def dumps_typed(self, value):
        kind, data = super().dumps_typed(value)
        return f"z{kind}", zlib.compress(data)

    def loads_typed(self, typed):
        kind, data = typed
        return super().loads_typed((kind[1:], zlib.decompress(data)) if kind[0] == "z" else typed)


def delta(frequency=50):
    def add_all(messages, writes):
        return add_messages(messages, list(chain.from_iterable(writes)))

    return Annotated[list, DeltaChannel(add_all, snapshot_frequency=frequency)]


def bot(saver, name, channel):
    def answer(state):
        text = state[name][-1].text.replace("question", "answer")
        return {name: [AIMessage(text, id=text)]}

    fields = {name: channel, "hint": Annotated[str, EphemeralValue]}
    builder = StateGraph(TypedDict("State", fields)).add_node("think", lambda _: {"hint": "brief"})
    builder.add_node(answer).add_edge(START, "think").add_edge("think", "answer")
    return builder.compile(saver)


def ask(app, name, number, durability="sync"):
    text = f"question {number}"
    app.invoke({name: [HumanMessage(text, id=text)]}, THREAD, durability=durability)


def reply(app, name, text="a reply"):
    app.update_state(THREAD, {name: [AIMessage(text, id=text)]}, as_node="answer")


@pytest.mark.parametrize("name", ["messages", "chat"])
@pytest.mark.parametrize("frequency", [50, 4])
def test_an_old_update_is_in_the_history_once(client, statehousectl, name, frequency):
    older = bot(OlderSaver(client), name, delta(frequency))
    newer = bot(StatehouseSaver(client), name, delta(frequency))
    ask(newer, name, 1)
    for act in (
        lambda: reply(older, name),
        lambda: older.update_state(THREAD, {"hint": "be kind"}, as_node="answer"),
        lambda: reply(newer, name, "another reply"),
        lambda: ask(newer, name, 2),
    ):
        act()
        texts = [message.text for message in newer.get_state(THREAD).values[name]]
        assert [item.text for item in conversations.chat_history(client, "t").messages] == texts
        exported = json.loads(statehousectl("threads", "--export").stdout)
        assert [message["content"] for message in exported["messages"]] == texts


def test_an_update_by_the_oldest_langgraph_is_in_the_history(url, client):
    """The other tests imitate that version."""
    result = run_with({"langgraph": OLDEST["langgraph"]}, __file__, url, client.namespace)
    assert result.returncode == 0, result.stderr
    ask(bot(StatehouseSaver(client), "chat", delta()), "chat", 2)
    texts = [message.text for message in conversations.chat_history(client, "t").messages]
    assert texts == ["question 1", "answer 1", "a reply", "question 2", "answer 2"]


@pytest.mark.parametrize("name", ["messages", "chat"])
def test_an_old_fork_is_exported(client, statehousectl, name):
    app = bot(OlderSaver(client), name, delta())
    ask(app, name, 1)
    app.update_state(THREAD, None, as_node="__copy__")
    exported = json.loads(statehousectl("threads", "--export").stdout)
    assert [message["content"] for message in exported["messages"]] == ["question 1", "answer 1"]


def test_a_copied_checkpoint_leaves_a_gap_for_its_message(client):
    app = bot(StatehouseSaver(client), "messages", LIST)
    ask(app, "messages", 1)
    copy = app.update_state(THREAD, None, as_node="__copy__")
    ask(app, "messages", 2)
    history = conversations.chat_history(client, "t")
    assert [item.text for item in history.messages] == ["question 1", "question 2", "answer 2"]
    (gap,) = history.gaps
    assert gap.before == history.messages[1].id
    assert gap.checkpoint_id == copy["configurable"]["checkpoint_id"]


def test_another_channel_without_a_value_stays_empty(client, statehousectl):
    app = bot(OlderSaver(client), "messages", LIST)
    ask(app, "messages", 1)
    reply(app, "messages")
    assert conversations.read(client, "t").state == {}
    assert json.loads(statehousectl("threads", "--export").stdout)["is_complete"] is True


@pytest.mark.parametrize("name", ["messages", "chat"])
def test_an_export_is_not_complete_without_the_writes(client, statehousectl, name):
    app = bot(OlderSaver(client, serde=encrypting(1)), name, delta())
    ask(app, name, 1)
    reply(app, name)
    assert json.loads(statehousectl("threads", "--export").stdout)["is_complete"] is not True


@pytest.mark.parametrize("name", ["messages", "chat"])
@pytest.mark.parametrize("channel", [LIST, delta()], ids=["list", "delta"])
@pytest.mark.parametrize(
    ("serde", "durability"), [(encrypting(1), "sync"), (Compressing(), "exit")], ids=["key", "zip"]
)
def test_explain_says_that_later_turns_are_unreadable(
    client, statehousectl, name, channel, serde, durability
):
    ask(bot(StatehouseSaver(client), name, channel), name, 1, durability)
    readable = statehousectl("explain", "t")
    assert ("answer 1" in readable.stdout, readable.stderr) == (True, "")
    for number in (2, 3):
        before_turn = client.head().commit_ts
        ask(bot(StatehouseSaver(client, serde=serde), name, channel), name, number, durability)
        result = statehousectl("explain", "t")
        assert "The latest turn cannot be read" in result.stderr
        # A task's writes and its step's checkpoint are committed in either order.
        assert int(re.search(r"by commit (\d+)", result.stdout)[1]) > before_turn
        assert "question 1" not in result.stdout
        assert "answer 1" not in result.stdout


def main(url, namespace):
    with StatehouseSaver(url, namespace=namespace) as saver:
        app = bot(saver, "chat", delta())
        ask(app, "chat", 1)
        reply(app, "chat")


if __name__ == "__main__":
    main(*sys.argv[1:])
