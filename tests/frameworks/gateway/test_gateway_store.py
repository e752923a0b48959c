"""`langgraph/store/batch`, and the inputs that a client carries from it to the saver."""

import json
from uuid import uuid4

import pytest
from statehouse.integrations.langgraph import StatehouseStore
from statehouse.models import Grant

from statehouse import Statehouse, conversations
from tests.helpers.gateway import running_gateway
from tests.helpers.secure_cluster import SecureCluster

BATCH = "langgraph/store/batch"
PUT_WRITES = "langgraph/checkpoints/put_writes"
AGENT = "store/u"
RETRY_KEY = f"statehouse-retry:0:{uuid4()}"


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gateway") / "data"
    with Statehouse(directory) as client, running_gateway(directory) as gateway:
        yield client, gateway


@pytest.fixture
def client(served):
    return served[0].with_options(namespace=f"test-{uuid4()}")


@pytest.fixture
def gateway(served, client):
    return served[1]._replace(namespace=client.namespace)


def put(key, value, **fields):
    text = None if value is None else json.dumps(value)
    return {"op": "put", "namespace": ["u"], "key": key, "value": text, **fields}


def get(key, namespace="u"):
    return {"op": "get", "namespace": [namespace], "key": key}


def step(cluster_id, namespace, **fields):
    saver = {"cluster_id": cluster_id, "namespace": namespace}
    task = {"saver": saver, "id": "task", "path": "node:task", "checkpoints": {"": "1"}}
    return {"thread_id": "t", "node": "node", "step": 1, "task": task | fields}


def send(gateway, key, *operations, **fields):
    response = gateway.request(BATCH, {"operations": operations, **fields}, idempotency_key=key)
    assert response.status == 200, response.body
    return response.body


@pytest.mark.parametrize("once", ["once", RETRY_KEY], ids=["own key", "retry key"])
def test_a_repeat_writes_nothing_even_after_other_writes(client, gateway, once):
    store = StatehouseStore(client)
    store.put(("u",), "deleted", {})
    # These take two commits, and the first attempt changes what the second finds.
    operations = [put("deleted", None), *(put(str(number), {}) for number in range(1001))]
    send(gateway, once, *operations)
    for key in ("deleted", "0", "1000"):
        store.put(("u",), key, {"later": True})
    before = client.scan_prefix(AGENT, "")
    send(gateway, once, *operations)
    after = client.scan_prefix(AGENT, "")
    assert [(row.key, row.version) for row in after] == [(row.key, row.version) for row in before]
    assert (len(after), len(list(client.replay(AGENT)))) == (1002, 6)


def test_a_key_that_is_reused_for_other_writes_is_rejected(client, gateway):
    send(gateway, "once", put("a", {"n": 1}))
    for other in (put("a", {"n": 2}), put("a", None), put("b", {"n": 1})):
        error = gateway.error(BATCH, {"operations": [other]}, idempotency_key="once")
        assert error == (422, "IdempotencyKey", "no")
    assert [row.value for row in client.scan_prefix(AGENT, "")] == [{"n": 1}]


@pytest.mark.parametrize("once", ["once", RETRY_KEY], ids=["own key", "retry key"])
def test_a_repeated_erasure_spares_later_values(client, gateway, once):
    old = [client.put(AGENT, key, {"secret": 1}) for key in (":a", ":b")]
    operations = [put(key, None) for key in "abcd"] + [put("b", {"n": 2}), put("c", {"n": 3})]
    send(gateway, once, *operations, erase_on_delete=True)
    client.put(AGENT, ":a", {"n": 1})
    send(gateway, once, *operations, erase_on_delete=True)
    assert [row.value["n"] for row in client.scan_prefix(AGENT, "")] == [1, 2, 3]
    assert all(client.get_state(AGENT, key, at=old[1]).erased for key in (":a", ":b"))
    assert client.get_state(AGENT, ":d").version == 0


def test_nothing_is_written_until_all_vectors_are_there(client, gateway):
    search = {"op": "search", "namespace_prefix": ["u"], "query": "q"}
    operations, index = [put("a", {"text": "d"}), search], {"model": "m", "dims": 2}
    vectors = {"documents": [], "queries": []}
    for kind, text in [("queries", "q"), ("documents", '{"text": "d"}')]:
        response = send(gateway, "once", *operations, index=index, vectors=vectors)
        assert response["missing_vectors"] == {"documents": [], "queries": [], kind: [text]}
        assert client.list_agents() == []
        vectors[kind].append([text, [1, 0]])
    assert "missing_vectors" not in send(gateway, "once", *operations, index=index, vectors=vectors)
    assert client.get_state(AGENT, ":a").embedding.model == "m"


@pytest.mark.parametrize(
    "invalid",
    [
        put("a", [1]),
        put("a", {}) | {"value": "{"},
        put("a", {}) | {"value": '{"a":' * 5000 + "1" + "}" * 5000},
        put("a", {}) | {"value": '{"a":' * 600 + "1" + "}" * 600},
        put("a", {}) | {"namespace": []},
        get("a", "a.b"),
        {"op": "search", "namespace_prefix": [], "filter": '{"a": {"$in": 1}}'},
        {"op": "search", "namespace_prefix": [], "limit": -1},
    ],
)
def test_an_invalid_operation_stops_the_whole_batch(client, gateway, invalid):
    status, _, _ = gateway.error(BATCH, {"operations": [put("valid", {}), invalid]})
    assert (status, client.list_agents()) == (400, [])


def test_labels_and_keys_may_have_half_an_emoji(gateway):
    halves = ["\ud83d", "\ud83e"]
    names = [(["u", label], key) for label in halves for key in halves]
    send(gateway, "put", *(put(key, {}, namespace=namespace) for namespace, key in names))

    search = {"op": "search", "namespace_prefix": ["u"]}
    found, listed = send(gateway, "read", search, {"op": "list_namespaces"})["results"]

    assert sorted((item["namespace"], item["key"]) for item in found["items"]) == names
    assert listed["namespaces"] == [["u", label] for label in halves]


def test_a_saver_in_another_cluster_gets_no_receipts_and_no_links(client, gateway):
    client.put(AGENT, ":a", {})
    operations = [get("a"), put("b", {})]
    response = send(gateway, "once", *operations, step=step("another", client.namespace))
    assert (response["reads"], response["store_writes"]) == ([], [])
    write = client.explain(AGENT, ":b").root
    assert write.metadata.extra == {
        "thread_id": "t",
        "node": "node",
        "step": "1",
        "statehouse.keep": "actor reason thread_id node step",
    }


@pytest.mark.slow
def test_a_forged_receipt_records_nothing_that_its_user_may_not_read(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        grants = [Grant.on(f"default/{name}", "read", "write") for name in ("t", AGENT)]
        cluster.create_user("bob", *grants)
        admin.put(AGENT, ":a", {})
        served_at = admin.put("store/secret", ":a", {})
        admin.put("victim", "langgraph/write//1/task/result", {})
        options = ["--credentials", str(tmp_path / "certs/admin.toml")]
        with running_gateway(cluster.nodes[0].client_address, *options) as served:
            bob = served._replace(token=cluster.credentials("bob")["token"])
            saver = bob.call("langgraph/checkpoints/get", thread_id="t")["saver"]
            assert bob.error(BATCH, {"operations": [get("a", "secret")]})[0] == 403
            (own,) = bob.call(BATCH, operations=[get("a")], step=step(**saver))["reads"]
            forged = own | {"agent_id": "store/secret", "served_at": served_at}
            reads = [own, forged, forged | {"key": ":missing"}]

            task = {"task_id": "task", "writes": [{"channel": "log", "value": {"text": "1"}}]}
            address = {"thread_id": "t", "checkpoint_id": "1"}
            bob.call(PUT_WRITES, **address, task=task, inputs={"reads": reads})
            background = step(**saver, has_returned=True, reads=reads) | {"thread_id": "victim"}
            bob.call(BATCH, operations=[put("b", {})], step=background)

        (result,), write = admin.replay("t", with_reads=True), admin.explain(AGENT, ":b").root
        for commit in (result, write):
            assert [read.agent_id for read in commit.reads if read.observed] == [AGENT]
        assert not write.linked
        assert conversations.written_by(admin, AGENT, ":b").agent_id == AGENT
        assert not admin.impact("store/secret", ":a").readers


def test_a_first_search_asks_for_the_vectors_of_edited_items(client, gateway):
    index = {"model": "m", "dims": 2, "fields": ["text"]}
    store = StatehouseStore(client, index=index | {"embed": lambda ts: [[1, len(t)] for t in ts]})
    for key in ("a", "bb", "ccc"):
        store.put(("u",), key, {"text": key, "is_short": len(key) < 3})
    client.put(AGENT, ":edited", {"text": "new", "is_short": True})
    search = {"op": "search", "namespace_prefix": ["u"], "query": "q"}
    search["filter"] = json.dumps({"is_short": True})

    vectors = {"documents": [], "queries": [["q", [0, 1]]]}
    response = gateway.call(BATCH, operations=[search], index=index, vectors=vectors)
    assert response["missing_vectors"] == {"documents": ["new"], "queries": []}
    vectors["documents"].append(["new", [0, 1]])
    response = gateway.call(BATCH, operations=[search], index=index, vectors=vectors)
    assert [item["key"] for item in response["results"][0]["items"]] == ["edited", "bb", "a"]
