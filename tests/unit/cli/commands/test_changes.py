"""The audit commands show what changed in values of a realistic size, and what was read."""

import asyncio
import json

import pytest
from langgraph.graph import MessagesState, StateGraph
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.support.expiry_support import retention_runner

ORDER = {f"field{number}": f"value {number}" for number in range(39)}
START = '{"field0":"value 0","field1":"value 1",'
COMMANDS = [
    ("history", "shop", "order"),
    ("replay", "shop"),
    ("tail", "shop"),
    ("watch", "shop", "--after", 0, "--limit", 3),
    ("watch", "shop", "--after", 0, "--limit", 3, "--subscribe", "audit"),
]


@pytest.fixture
def order(client):
    states = ("placed", "paid", "shipped")
    return [client.put("shop", "order", ORDER | {"status": status}) for status in states]


@pytest.mark.parametrize("command", COMMANDS)
def test_the_last_of_forty_fields_is_shown(ctl, order, command):
    first, second, third = ctl(*command).lines
    assert START in first
    assert first.endswith("...")
    assert second.endswith('  status: "placed" -> "paid"')
    assert third.endswith('  status: "paid" -> "shipped"')


def test_the_predecessor_may_be_outside_the_range(ctl, client, order):
    client.fork("shop", "trial")
    client.put("trial", "order", ORDER | {"status": "lost"})
    for command in (("history", "trial", "order", "--reverse"), ("replay", "trial")):
        (line,) = ctl(*command, "--limit", 1).lines
        assert line.endswith('  status: "shipped" -> "lost"')


@pytest.mark.parametrize("command", COMMANDS[:2])
def test_an_erased_or_deleted_predecessor_is_not_compared(ctl, client, order, command):
    client.erase("shop", key="order", before=order[2], timeout=0)
    client.delete("shop", "order")
    client.put("shop", "order", ORDER)
    text = ctl(*command).out
    assert text.count(START) == text.count("(erased)") == 2
    assert "paid" not in text


@pytest.fixture
def keys_with_before(monkeypatch):
    """The key of each operation whose previous value the client receives."""
    keys, add_context = [], decode.add_context

    def record(event, *arguments, **options):
        add_context(event, *arguments, **options)
        keys.extend(op.key for op in event.operations if op.before and op.before.exists)

    monkeypatch.setattr(decode, "add_context", record)
    return keys


@pytest.mark.parametrize("command", ["replay", "tail"])
def test_a_thread_reads_only_the_previous_values_that_it_shows(
    ctl, client, order, keys_with_before, command
):
    builder = StateGraph(MessagesState).add_node("model", lambda _: {"messages": [("ai", "Hi")]})
    graph = builder.set_entry_point("model").compile(checkpointer=StatehouseSaver(client))
    graph.invoke({"messages": ["Hello"]}, {"configurable": {"thread_id": "shop"}})
    client.fork("shop", "trial")
    for agent in ("shop", "trial"):
        keys_with_before.clear()
        text = ctl(command, agent).out
        assert "assistant: Hi" in text
        assert 'status: "paid" -> "shipped"' in text
        assert set(keys_with_before) == {"order"}


@pytest.mark.parametrize("attributes", [{"team": "sales"}, {"framework": "chat"}])
def test_a_trimmed_predecessor_is_not_compared(ctl, tmp_path, monkeypatch, attributes):
    async def scenario(client, trim):
        await client.set_attributes("shop", attributes)
        for status in ("placed", "paid", "packed"):
            await client.put("shop", "order", ORDER | {"status": status})
        await trim()
        await client.put("shop", "order", ORDER | {"status": "shipped"})
        result = await asyncio.to_thread(ctl, "replay", "shop")
        assert START in result.lines[-2]
        assert result.lines[-1].endswith('status: "packed" -> "shipped"')

    retention_runner(tmp_path, monkeypatch)(scenario)


def test_inspect_reads_only_the_previous_values_that_it_shows(ctl, client, keys_with_before):
    for number in range(8):
        client.put("shop", "order", ORDER | {"step": number})
    lines = ctl("inspect", "shop").lines
    assert "Events: 8" in lines
    assert lines[-1].endswith("step: 6 -> 7")
    assert len(keys_with_before) == 5


def test_json_and_the_v1_helper_keep_their_format(ctl, client, order):
    (operation,) = json.loads(ctl("replay", "shop", "--json").lines[-1])["operations"]
    assert operation.keys() == {"key", "value", "version", "deleted"}
    assert all(line.endswith("n_fields=40") for line in client.replay_pretty("shop"))


def test_a_short_previous_value_is_shown_on_request(ctl, client):
    client.put("shop", "limit", 1)
    client.put("shop", "limit", 2)
    assert ctl("replay", "shop").lines[-1].endswith("v=2  2")
    assert ctl("replay", "shop", "--with-before").lines[-1].endswith("v=2  2  was 1")


def test_large_values_are_not_downloaded(ctl, client, monkeypatch):
    for size in (1_100_000, 70_000, 1_100_000):
        client.put("shop", "order", {"scan": "x" * size})
    with monkeypatch.context() as patch:
        patch.setattr(Session, "get_part", lambda *_: pytest.fail("a part was requested"))
        for command in COMMANDS:
            _, medium, large = ctl(*command).lines
            assert medium.endswith("xxx... (70011 bytes) (not compared)")
            assert large.endswith("<1100011 bytes> (not compared)")
    assert '{"scan":"x...' in ctl("replay", "shop", "--preview-bytes", 10).lines[0]


@pytest.mark.parametrize("agent", ["shop", "trial"])
def test_explain_shows_the_value_that_was_read(ctl, client, order, agent):
    client.fork("shop", "trial")
    client.transact(lambda tx: tx.put(agent, "ok", bool(tx.get(agent, "order"))))
    client.put(agent, "order", "replaced since")
    line = ctl("explain", agent, "ok").lines[2]
    assert line.startswith(f"└─ read {agent}/order v3 = {START}")
    assert "..." in line
    line = ctl("explain", agent, "ok", "--full").lines[2]
    assert json.loads(line.partition(" = ")[2]) == ORDER | {"status": "shipped"}
    assert START in client.explain(agent, "ok").tree()[2]
    client.erase(agent, key="order", timeout=0)
    assert ctl("explain", agent, "ok", "--full").lines[2].endswith("order v3 (erased)")


def test_explain_shows_a_null_and_a_value_of_a_commit_that_was_reached_before(ctl, client):
    with client.begin_transaction() as tx:
        tx.put("shop", "coupon", None)
        tx.put("shop", "limit", 100)
    client.transact(lambda tx: tx.put("shop", "ok", tx.get("shop", "limit") > 0))
    client.transact(
        lambda tx: tx.put("shop", "sum", [tx.get("shop", key) for key in ("coupon", "ok")])
    )
    text = ctl("explain", "shop", "sum").out
    assert "read shop/coupon v1 = null" in text
    assert "read shop/limit v1 = 100" in text


def test_a_long_chain_does_not_hide_the_nearest_causes(ctl, client):
    client.put("shop", "policy", 100, actor="finance")
    for _ in range(30):
        client.transact(lambda tx: tx.put("shop", "sold", tx.get("shop", "sold", default=0) + 1))
    with client.begin_transaction() as tx:
        tx.put("shop", "ok", tx.get("shop", "sold") < tx.get("shop", "policy"))
    client.put("shop", "paid", True, caused_by=tx.commit_ts)
    result = ctl("explain", "shop", "paid")
    assert "read shop/policy v1 = 100" in result.out
    assert "(omitted)" in result.out
    assert result.lines[-1] == "Add --full for the tree of 33 commits."
