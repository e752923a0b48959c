"""The saver calls of the gateway. sdk/typescript/test/langgraph runs real graphs on them."""

import asyncio
import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import pytest
from click.testing import CliRunner
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.base.id import uuid6
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from statehouse._values.retry_key import parse_key
from statehouse.integrations.importers.cli import main as import_main
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._remote.saver import MEMORY, RawSaver
from statehouse.integrations.langgraph._saver.writing import writer

from statehouse import (
    AsyncStatehouse,
    ConflictError,
    InvalidRequestError,
    conversations,
)
from tests.fixtures import clients, gateways
from tests.helpers.commits import assert_nothing_written

GET, LIST, PUT, PUT_WRITES = (
    f"langgraph/checkpoints/{name}" for name in ("get", "list", "put", "put_writes")
)
THREAD = {"configurable": {"thread_id": "t"}}


shared_gateway = gateways.of_statehouse_server
gateway = gateways.in_new_namespace
db = clients.beside_gateway


def message(text, class_name="HumanMessage"):
    path = ["langchain_core", "messages", class_name]
    return json.dumps({"lc": 1, "type": "constructor", "id": path, "kwargs": {"content": text}})


def request(parent=None, **fields):
    """Return a `put` of a child of the checkpoint that `store` returned."""
    checkpoint = {"v": 4, "id": str(uuid6()), "channel_versions": {}, "versions_seen": {}}
    body = {"thread_id": "t", "fields": checkpoint, "metadata": '{"source":"loop"}', "values": {}}
    if parent:
        body |= {"checkpoint_id": parent["fields"]["id"], "parent_etag": parent["etag"]}
    return body | fields


def store(gateway, parent=None, **fields):
    body = request(parent, **fields)
    return body | gateway.call(PUT, **body)


def task(channel, text):
    writes = [{"channel": channel, "value": {"text": text}}]
    return {"task_id": "a", "task_path": "~__pregel_pull, answer", "writes": writes}


def test_python_reads_the_thread_and_an_append_writes_only_the_new_items(gateway, db):
    long = "x" * 5000
    first = store(gateway, values={"messages": {"items": [message(long)]}, "n": {"text": "1"}})
    appended = {"messages": {"kept": 1, "items": [message("Hi")]}}
    second = store(gateway, first, appended=appended, unchanged=["n"], tasks=[task("n", "1")])

    assert second["has_stored_tasks"]
    _, commit = db.replay("t")
    written = [op.key for op in commit.operations if op.key.startswith("langgraph/")]
    assert [key for key in written if "/channel/" in key] == ["langgraph/channel//messages/000001"]
    assert any("/write/" in key for key in written)
    values = StatehouseSaver(db).get(THREAD)["channel_values"]
    assert ([item.content for item in values["messages"]], values["n"]) == ([long, "Hi"], 1)


def test_python_refuses_to_continue_the_thread(gateway, db):
    body = request(values={"messages": {"items": [message("Hi")]}})
    body["fields"] |= {"ts": "2026-01-31T12:00:00Z", "channel_versions": {"messages": 2}}
    gateway.call(PUT, **body | {"metadata": '{"source":"loop","step":1}'})
    builder = StateGraph(MessagesState).add_node("answer", lambda _: {}).add_edge(START, "answer")
    graph = builder.compile(StatehouseSaver(db))

    for write in (graph.invoke, lambda values, config: graph.update_state(config, values, START)):
        with pytest.raises(InvalidRequestError, match=r"continue it in LangGraph\.js"):
            write({"messages": ["Hello"]}, THREAD)

    assert [item.content for item in graph.get_state(THREAD).values["messages"]] == ["Hi"]
    assert len(list(db.replay("t"))) == 1


def test_inputs_from_another_cluster_are_rejected(gateway, db):
    first = store(gateway)
    inputs = {"store_writes": [1], "cluster_id": uuid4().hex}
    writes = {"thread_id": "t", "checkpoint_id": first["fields"]["id"], "task": task("n", "1")}
    for name, body in (PUT, request(first)), (PUT_WRITES, writes):
        assert gateway.error(name, body | {"inputs": inputs}) == (409, "HistoryReplaced", "no")
    assert len(list(db.replay("t"))) == 1


def test_a_streamed_message_is_decoded(gateway, db):
    store(gateway, values={"messages": {"items": [message("Hi", "AIMessageChunk")]}})

    (decoded,) = conversations.read(db, "t").messages
    assert (decoded.role, decoded.text) == ("assistant", "Hi")


def test_a_repeated_put_writes_nothing(gateway, db):
    first = store(gateway, values={"log": {"items": ["1"]}})
    body = request(first, appended={"log": {"kept": 1, "items": ["2"]}}, run_metadata={"a": "b"})
    response, head = gateway.call(PUT, **body), db.head()

    assert gateway.call(PUT, **body) == response
    assert_nothing_written(db, after=head.commit_ts)


@pytest.mark.parametrize("prefix", ["own:", "statehouse-retry:{}:"])
@pytest.mark.parametrize("source", ["loop", "update"], ids=["one commit", "several commits"])
def test_late_repeats_do_not_restore_an_erased_thread(gateway, db, prefix, source):
    first = request(values={"n": {"text": "1"}})
    parent = {"checkpoint_id": first["fields"]["id"]}
    tasks = [task("n", "2"), task("__error__", "3") | {"task_id": "b"}]
    second = request(**parent, tasks=tasks, metadata=json.dumps({"source": source}))
    writes = {"thread_id": "t", "checkpoint_id": second["fields"]["id"], "task": task("n", "4")}
    prefix = prefix.format(db.put("other", "key", 1))
    calls = [(PUT, first), (PUT, second), (PUT_WRITES, writes)]
    keys = [f"{prefix}{uuid4()}" for _ in calls]

    def send_all():
        pairs = zip(calls, keys, strict=True)
        return [gateway.request(*call, idempotency_key=key).status for call, key in pairs]

    assert send_all() == [200, 200, 200]
    assert len(db.list_keys("t", prefix="langgraph/write/")) == 3
    gateway.call("langgraph/threads/delete", thread_id="t", erase=True)
    assert send_all() == [200, 200, 200]
    assert db.list_agents() == ["other"]


@pytest.mark.parametrize("headers", [{}, {"idempotency_key": "k"}])
def test_an_erasing_delete_of_a_forked_thread_is_a_client_error(gateway, db, headers):
    store(gateway)
    db.fork("t", "copy")
    body, keys = {"thread_id": "t", "erase": True}, db.list_keys("t")
    response = gateway.request("langgraph/threads/delete", body, **headers)
    assert (response.status, response.body["written"]) == (400, "no")
    assert "'copy'" in response.body["detail"]
    assert db.list_keys("t") == keys


@pytest.mark.parametrize("has_parent", [False, True])
def test_overlapping_and_late_repeats_of_a_put_commit_once(gateway, db, has_parent):
    body = request(store(gateway) if has_parent else None, values={"log": {"items": ["1"]}})
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(lambda _: gateway.call(PUT, **body), range(8)))
    child = store(gateway, body | responses[0], unchanged=["log"])
    responses.append(gateway.call(PUT, **body))

    assert responses == [responses[0]] * 9
    assert {row.version for row in db.scan_prefix("t", "langgraph/checkpoint/")} == {1}
    assert db.get("t", "langgraph/newest/") == child["fields"]["id"]


def test_a_put_commits_if_its_first_gateway_died_after_a_conflict(gateway, db, url, monkeypatch):
    """An interrupt overtakes the put. The next gateway sees it, and sends another transaction."""
    parent, key = store(gateway), f"statehouse-retry:{db.head().commit_ts}:{uuid4()}"
    resumed = {"thread_id": "t", "checkpoint_id": parent["fields"]["id"]}
    gateway.call(PUT_WRITES, **resumed, task=task("__interrupt__", '{"value":"Start?"}'))
    child, commit = request(parent), writer.commit

    async def lose_the_race_and_die(*arguments):
        address = {"thread_id": "t", "checkpoint_id": child["fields"]["id"]}
        gateway.call(PUT_WRITES, **address, task=task("__interrupt__", '{"value":"Sure?"}'))
        with pytest.raises(ConflictError):
            await commit(*arguments)
        raise InterruptedError

    async def put_as_first_gateway():
        config = {"configurable": {"thread_id": "t", "checkpoint_id": parent["fields"]["id"]}}
        async with AsyncStatehouse(url, namespace=gateway.namespace) as client:
            await RawSaver(client).store(
                config, child["fields"], {"source": "loop"}, {}, idempotency_key=parse_key(key)
            )

    monkeypatch.setattr(writer, "commit", lose_the_race_and_die)
    with pytest.raises(InterruptedError):
        asyncio.run(put_as_first_gateway())
    for _ in range(2):
        response = gateway.request(PUT, child, idempotency_key=key)
        assert response.status == 200, response.body

    latest = gateway.call(GET, thread_id="t")["checkpoint"]
    assert latest["fields"]["id"] == child["fields"]["id"]
    assert [write["channel"] for write in latest["pending_writes"]] == ["__interrupt__"]
    assert [row.version for row in db.scan_prefix("t", "langgraph/checkpoint/")] == [1, 1]


@pytest.mark.parametrize("prefix", ["", "statehouse-retry:0:"])
@pytest.mark.parametrize("channel", ["__interrupt__", "__resume__"])
def test_a_repeated_control_write_commits_once_for_each_idempotency_key(
    gateway, db, channel, prefix
):
    address = {"thread_id": "t", "checkpoint_id": store(gateway)["fields"]["id"]}
    body = address | {"task": task(channel, '{"value":"Sure?"}')}
    for key in (prefix + digit * 32 for digit in "112"):
        assert gateway.request(PUT_WRITES, body, idempotency_key=key).status == 200

    assert [row.version for row in db.scan_prefix("t", "langgraph/write/")] == [2]


def test_values_of_a_replaced_or_deleted_parent_are_asked_for(gateway):
    first = store(gateway, values={"n": {"text": "1"}})
    store(gateway, fields=first["fields"], values={"n": {"text": "2"}})
    child = request(first, unchanged=["n"])

    assert gateway.error(PUT, child) == (409, "Conflict", "no")
    gateway.call("langgraph/threads/delete", thread_id="t")
    assert gateway.error(PUT, child) == (409, "Conflict", "no")


@pytest.mark.parametrize(
    "fields",
    [
        {"unchanged": ["missing"]},
        {"unchanged": ["log"], "parent_etag": None},
        {"unchanged": ["log"], "values": {"log": {"text": "1"}}},
        {"appended": {"log": {"kept": 2, "items": []}}},
        {"values": {"log": {"text": "1", "items": []}}},
        {"values": {"__statehouse_metadata__": {"text": "1"}}},
        {"fields": {"id": 1}},
        {"fields": {"id": "a", "parent": "b"}},
        {"metadata": "[]"},
        {"metadata": '{"serialized":1}'},
        {"metadata": '{"a":NaN}'},
        {"metadata": '{"counters_since_delta_snapshot":1}'},
    ],
)
def test_an_invalid_put_writes_nothing(gateway, db, fields):
    first, head = store(gateway, values={"log": {"items": ["1"]}}), db.head()

    assert gateway.error(PUT, request(first, **fields)) == (400, "InvalidRequest", "no")
    assert_nothing_written(db, after=head.commit_ts)


@pytest.mark.parametrize("count", [1, 60_000])
def test_metadata_may_have_half_a_surrogate_pair(gateway, count):
    metadata = {"a": "\ud83d" * count}
    store(gateway, metadata=json.dumps(metadata))

    assert json.loads(gateway.call(GET, thread_id="t")["checkpoint"]["metadata"]) == metadata
    assert len(gateway.call(LIST, filter=json.dumps(metadata))["checkpoints"]) == 1


@pytest.mark.parametrize(("limit", "size"), [(1, 1), (2, 1), (100, 1_500_000)])
def test_pages_have_each_checkpoint_once_although_copies_share_ids(gateway, db, limit, size):
    first = store(gateway, values={"text": {"text": json.dumps("x" * size)}})
    second = store(gateway, first, unchanged=["text"])
    for copy in ("u", "v"):
        db.fork("t", copy)

    pages = [gateway.call(LIST, limit=limit)]
    while pages[-1]["cursor"]:
        pages.append(gateway.call(LIST, limit=limit, cursor=pages[-1]["cursor"]))

    listed = [(c["fields"]["id"], c["thread_id"]) for page in pages for c in page["checkpoints"]]
    assert listed == [(item["fields"]["id"], name) for item in (second, first) for name in "vut"]
    assert len(pages[0]["checkpoints"]) == min(limit, 3)


def test_a_python_thread_is_refused_and_left_out_of_listings(gateway, db):
    checkpoint = empty_checkpoint() | {"channel_values": {"n": [1]}}
    StatehouseSaver(db).put(THREAD, checkpoint, {"pair": (1, 2)}, {})

    assert "Python" in gateway.request(GET, {"thread_id": "t"}).body["detail"]
    assert gateway.call(LIST, filter='{"pair":[1]}') == {"checkpoints": [], "cursor": None}


def test_savers_share_one_bound_on_memory_but_no_checkpoint(url, monkeypatch):
    monkeypatch.setattr(MEMORY, "capacity_bytes", 500_000)
    MEMORY.clear()
    body, values = request(), {"n": Serialized("json", b"1" * 100_000)}

    async def fill():
        async with AsyncStatehouse(url) as client:
            savers = [RawSaver(client.with_options(namespace=uuid4().hex)) for _ in range(5)]
            for saver in savers[1:]:
                etag, _ = await saver.store(THREAD, body["fields"], {}, values)
            child = {"configurable": {"thread_id": "t", "checkpoint_id": body["fields"]["id"]}}
            with pytest.raises(ConflictError):
                await savers[0].resolve(child, {"n": None}, etag)
            return [await saver.resolve(child, {"n": None}, etag) for saver in savers[1:]]

    assert asyncio.run(fill()) == [values] * 4
    assert 200_000 < MEMORY.size_bytes <= 500_000


def sqlite_source(path, checkpoints):
    """Write what SqliteSaver does, in both languages, for a line of checkpoints in JSON."""
    with SqliteSaver.from_conn_string(str(path)) as saver:
        saver.setup()
        parent_id = None
        for checkpoint in checkpoints:
            row = checkpoint["id"], parent_id, json.dumps(checkpoint).encode()
            saver.conn.execute("INSERT INTO checkpoints VALUES ('t','',?,?,'json',?,'{}')", row)
            parent_id = checkpoint["id"]
        saver.conn.commit()
    return path


def run_import(source, url, gateway):
    environment = {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": gateway.namespace}
    result = CliRunner().invoke(import_main, [str(source)], env=environment)
    assert result.exit_code == 0, result.output


def test_a_rolled_back_checkpoint_has_no_history_and_its_child_is_rejected(gateway, db):
    deltas = json.dumps({"source": "loop", "counters_since_delta_snapshot": {"log": [1, 1]}})
    first = store(gateway)
    second = store(gateway, first, metadata=deltas, run_metadata={"run_id": "stopped"})
    StatehouseSaver(db).delete_for_runs(["stopped"])
    child = request(second, metadata=deltas, parent_etag=None)
    load = {"thread_id": "t", "checkpoint_id": child["checkpoint_id"], "channels": ["log"]}
    before = db.head().commit_ts
    for call, body in (("langgraph/checkpoints/delta_history", load), (PUT, child)):
        error = gateway.request(call, body).body
        assert (error["reason"], error["written"]) == ("LostValue", "no")
    assert_nothing_written(db, after=before)


def test_delta_history_refuses_an_imported_python_thread(gateway, url, tmp_path):
    old = {"v": 1, "channel_versions": {"log": 1}, "channel_values": {"log": [1]}}
    checkpoints = [old | {"id": str(uuid6()), "pending_sends": [1]} for _ in range(2)]
    run_import(sqlite_source(tmp_path / "old.db", checkpoints), url, gateway)

    body = {"thread_id": "t", "channels": ["log"]}
    assert "Python" in gateway.request("langgraph/checkpoints/delta_history", body).body["detail"]


def test_an_imported_javascript_thread_and_store_can_be_used(gateway, url, db, tmp_path):
    values = {"messages": [json.loads(message("Hi"))]}
    fields = {"v": 4, "id": str(uuid6()), "channel_versions": {"messages": 1.25}}
    source = sqlite_source(tmp_path / "js.db", [fields | {"channel_values": values}])
    with closing(sqlite3.connect(source)) as connection:
        connection.executescript(
            "CREATE TABLE store (namespace_path, key, value, created_at, updated_at, expires_at);"
            "INSERT INTO store VALUES ('ada:facts', 'home', '{}', '2026-01-31', '2026-01-31', NULL)"
        )

    for _ in range(2):
        run_import(source, url, gateway)

    loaded = gateway.call(GET, thread_id="t")
    assert loaded["checkpoint"]["fields"] == fields
    assert loaded["checkpoint"]["values"] == {"messages": {"text": f"[{message('Hi')}]"}}
    store(gateway, {"fields": fields, "etag": loaded["etag"]}, unchanged=["messages"])
    assert [item.text for item in conversations.read(db, "t").messages] == ["Hi"]
    assert StatehouseStore(db).get(("ada", "facts"), "home").value == {}
