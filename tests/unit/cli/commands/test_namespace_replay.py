"""`replay ""`, `tail ""` and `watch` in a namespace that has threads."""

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver


@pytest.fixture(autouse=True)
def threads(client, ts):
    builder = StateGraph(MessagesState)
    builder.add_node("answer", lambda _: {"messages": [("ai", "On Monday")]})
    app = builder.add_edge(START, "answer").compile(StatehouseSaver(client))
    for thread in ("one", "two", "one"):
        app.invoke({"messages": ["When?"]}, {"configurable": {"thread_id": thread}})
    for name in ("a", "b"):
        Chat(name, client).append({"role": "user", "content": "Hello"})
    with client.begin_transaction() as tx:
        tx.put("shop", "limit", 100)
        tx.put("bank", "limit", 200)


def test_each_agent_has_the_lines_of_its_own_replay(ctl):
    lines = ctl("replay", "").lines
    for agent in ("one", "two", "chat/a", "chat/b"):
        label = f"  agent={agent}"
        own = [line.replace(label, "") for line in lines if label in line]
        assert own == ctl("replay", agent).lines
    assert [lines[-2]] == ctl("replay", "shop").lines
    commits = [int(line.split()[2].removeprefix("commit=")) for line in lines]
    assert commits == sorted(commits)
    assert ctl("tail", "", "-n", 7).lines == lines[-7:]


def test_a_thread_that_was_deleted_or_erased_hides_no_other(ctl, client):
    StatehouseSaver(client).delete_thread("one")
    client.remove_agent("chat/a")
    assert ctl("erase", "two", "--all", "--reason", "r").code == 0
    assert any("agent=chat/b" in line and "Hello" in line for line in ctl("replay", "").lines)


def test_it_can_be_stepped_through_and_watched(ctl, client):
    stepped = ctl("replay", "", "--step", stdin="s\n" + "n\n" * 40)
    assert stepped.code == 0
    for text in ("agent two", "On Monday", "agent bank", "+ limit v1  200"):
        assert text in stepped.out
    watched = ctl("watch", "--after", 0, "--limit", len(list(client.replay("")))).out
    assert "agent=two" in watched
    assert "agent=bank" in watched
    assert "needs an AGENT" in ctl("replay", "", "--verify").err
