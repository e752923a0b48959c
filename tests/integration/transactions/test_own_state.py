"""A transaction and a chat step read their own state, and never an object that they gave out."""

import pytest
from statehouse._client.session.session import Session
from statehouse.integrations.chat import Chat

from statehouse import ConflictError, Get

READS = {
    "get": lambda tx: tx.get("shop", "order"),
    "get_many": lambda tx: tx.get_many("shop", ["order"])["order"].value,
    "read": lambda tx: tx.read(Get("shop", "order"))[0].value,
}


@pytest.mark.parametrize("first", READS.values(), ids=READS)
def test_a_repeated_read_is_a_new_object_and_needs_no_call(statehouse, monkeypatch, first):
    statehouse.put("shop", "order", {"cards": ["tok_17"]})
    with statehouse.begin_transaction() as tx:
        first(tx)["cards"].clear()
        with monkeypatch.context() as patch:
            patch.setattr(Session, "retry_state", lambda *_, **__: pytest.fail("made a call"))
            for again in (READS["get"], READS["get_many"], READS["get"]):
                assert again(tx)["cards"].pop() == "tok_17"
        assert READS["read"](tx) == {"cards": ["tok_17"]}


@pytest.fixture(params=["transaction", "step"])
def block(statehouse, request):
    for key in "abcd":
        statehouse.put("ada", key, {"text": "tea", "is_open": True})
    if request.param == "transaction":
        return statehouse.begin_transaction()
    step = Chat("ada", statehouse).step()
    step.append({"role": "assistant", "content": "Updated."})
    return step


def test_a_search_omits_what_is_deleted_and_shows_what_is_put(statehouse, block):
    first, second, third, _ = (hit.key for hit in statehouse.search("ada", "tea"))
    with block:
        block.delete("ada", first)
        block.put("ada", second, {"text": "coffee"})
        block.delete("ada", third, namespace="another")
        hits = block.search("ada", "tea", limit=2)
        assert [hit.key for hit in hits] == [second, third]
        for hit in hits:
            block.put("ada", hit.key, hit.value | {"reviewed": True})
    assert statehouse.get("ada", first) is None
    assert statehouse.get("ada", second) == {"text": "coffee", "reviewed": True}
    (event,) = statehouse.replay("ada", last=1, with_reads=True)
    assert [(read.key, read.rank) for read in event.reads] == [(third, 2)]


@pytest.mark.parametrize("where", [lambda record: record.value["is_open"], {"is_open": True}])
def test_a_filter_judges_the_new_value(block, where):
    closed = []
    with block:
        block.put("ada", "unrelated", 7)
        for _ in range(5):
            for hit in block.search("ada", "tea", limit=1, where=where):
                block.put("ada", hit.key, hit.value | {"is_open": False})
                closed.append(hit.key)
    assert sorted(closed) == list("abcd")


def test_a_search_shows_a_key_that_was_created_after_its_deletion(statehouse):
    statehouse.put("ada", "drink", "tea")
    with statehouse.begin_transaction() as tx:
        tx.create("ada", "drink", "skipped")
        assert [hit.value for hit in tx.search("ada", "tea")] == ["tea"]
        tx.delete("ada", "drink")
        tx.create("ada", "drink", "coffee")
        tx.create("ada", "drink", "skipped")
        assert [hit.value for hit in tx.search("ada", "tea")] == ["coffee"]
    assert statehouse.get("ada", "drink") == "coffee"


def test_a_search_shows_the_counts_that_the_commit_will_store(statehouse, block):
    for key in "stored", "put", "deleted":
        statehouse.put("stock", key, 5)
    with block:
        block.put("stock", "put", 20)
        block.delete("stock", "deleted")
        for key in "stored", "put", "deleted", "stored":
            block.increment("stock", key, 2)
        found = {hit.key: hit.value for hit in block.search("stock", "5")}
    assert found == {record.key: record.value for record in statehouse.scan_prefix("stock", "")}


def test_a_sum_that_is_written_back_loses_no_other_increment(statehouse, block):
    statehouse.put("stock", "tea", 5)
    block.increment("stock", "tea")
    (hit,) = block.search("stock", "5")
    statehouse.increment("stock", "tea", 10)
    block.put("stock", "tea", hit.value)
    with pytest.raises(ConflictError):
        block.commit()
    assert statehouse.get("stock", "tea") == 15
