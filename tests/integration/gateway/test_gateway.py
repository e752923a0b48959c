"""The HTTP API of `statehousectl serve`, on a data directory."""

import base64
import json
import os
import shutil
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import msgspec
import pytest
from statehouse.gateway.bodies import BODY_BYTES_MAX, VALUE_ITEMS_MAX
from statehouse.gateway.call_table import CALLS
from statehouse.gateway.openapi import document_text
from statehouse.gateway.shapes import Event
from statehouse.limits import JSON_DEPTH_MAX, VALUE_BYTES_MAX
from statehouse.testing.processes import free_base_port

from statehouse import Statehouse
from tests.helpers import markdown
from tests.helpers.commits import assert_nothing_written
from tests.helpers.console import Browser
from tests.helpers.gateway import Gateway, put, running_gateway

ROOT = Path(__file__).resolve().parents[3]
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
INVALID = (400, "InvalidRequest", "no")
CONFLICT = (409, "Conflict", "no")


class CheckedGateway(Gateway):
    """Checks that each response has exactly the fields and types that OpenAPI declares."""

    def call(self, name, /, **body):
        response = super().call(name, **body)
        check_shape(response, CALLS[name].response_type)
        return response


def check_shape(data, kind):
    assert json.loads(msgspec.json.encode(msgspec.convert(data, kind))) == data


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("gateway") / "data"


@pytest.fixture(scope="module")
def shared_gateway(directory):
    with running_gateway(directory, "--console") as gateway:
        yield CheckedGateway(*gateway)


@pytest.fixture
def gateway(shared_gateway, agent_id):
    return shared_gateway._replace(namespace=f"é/{agent_id}")


@pytest.fixture
def client(directory, gateway):
    with Statehouse(directory, gateway.namespace) as client:
        yield client


def test_the_log_and_the_metrics_have_every_request_but_no_content(directory, capfd):
    metrics = Gateway(f"http://127.0.0.1:{free_base_port(1)}")
    options = "--console", "--access-log", "--metrics-listen", urlsplit(metrics.url).netloc
    with running_gateway(directory, *options) as gateway:
        browser = Browser(gateway.console_url)
        for path in ("/threads?q=", "/missing?q=", "/forget?where=", "/forget?where=user_id=", "/"):
            assert browser.get(f"{path}ada-lovelace").status < 500
        assert gateway.request("watch?unknown=ada-lovelace").status == 400
        assert gateway.request("ada-lovelace").status == 404
        assert gateway._replace(token="ada-lovelace").request("commit", {}).status == 401
        gateway.put("scout", "key", "ada-lovelace", reason="ada-lovelace")
        scraped = metrics.request("/metrics").body.decode()
    log = "".join(capfd.readouterr())
    for secret in ("ada-lovelace", gateway.token, gateway.console_url.partition("token=")[2]):
        assert secret not in log + scraped
    lines = [json.loads(line) for line in log.splitlines() if line.startswith("{")]
    logged = Counter((line["server"], line["route"], line["status"]) for line in lines)
    assert logged.keys() >= {
        ("console", "/threads", 200),
        ("console", "other", 404),
        ("gateway", "watch", 400),
        ("gateway", "other", 404),
        ("gateway", "commit", 401),
        ("gateway", "commit", 200),
    }
    for (server, route, status), count in logged.items():
        assert f'{{route="{route}",server="{server}",status="{status}"}} {count}.0' in scraped


def test_the_log_has_the_ids_that_were_opened_and_no_id_forges_a_line(directory, capfd):
    forged = '"}]}\n{"user": "eve"}\r\x1b[2J\u2028'
    with running_gateway(directory, "--console", "--access-log") as gateway:
        browser = Browser(gateway.console_url)
        browser.get("/agent?id=ticket-7")
        browser.get(f"/key?{urlencode({'ns': 'eu', 'id': 'store/faq', 'key': forged})}")
        gateway.request("state/get", {"agent_id": forged, "key": "k"})
        gateway.request("chats/read", {"chat_id": "c1"})
        gateway.request("state/get_many", {"agent_id": "a", "keys": ["🙂" * 300] * 100})
        gateway._replace(token="wrong").request("history/diff", {"agent_id": "unauthenticated"})
    log = capfd.readouterr().err
    assert log.isascii()
    assert max(map(len, log.splitlines())) < 16 * 1024
    lines = {line["route"]: line for line in map(json.loads, log.splitlines())}
    assert lines["/agent"]["ids"] == [{"agent_id": "ticket-7"}]
    assert lines["/key"]["ids"] == [{"agent_id": "store/faq", "key": forged}]
    assert (lines["/key"]["namespace"], lines["/agent"]["namespace"]) == ("eu", "default")
    assert lines["state/get"]["ids"] == [{"agent_id": forged, "key": "k"}]
    assert lines["chats/read"]["ids"] == [{"chat_id": "c1"}]
    assert len(lines["state/get_many"]["ids"]) + lines["state/get_many"]["ids_omitted"] == 100
    assert "ids" not in lines["history/diff"]


def test_values_are_exact_and_the_same_as_in_python(gateway, client):
    value = {"big": 2**80 + 1, "float": 0.1, "text": "🙂", "none": None}
    commit_ts = gateway.put("scout", "key", value, actor="ada", reason="why", run_id="run")
    record = gateway.call("state/get", agent_id="scout", key="key")
    assert (record["value"], record["version"], record["commit_ts"]) == (value, 1, commit_ts)
    assert client.get("scout", "key") == value
    (event,) = client.replay("scout")
    assert event.metadata.to_dict() == {"actor": "ada", "reason": "why", "run_id": "run"}
    assert not gateway.call("state/get", agent_id="scout", key="missing")["exists"]


def test_each_operation_returns_its_result(gateway, client):
    operations = [
        put("scout", "null", None),
        {"op": "put", "agent_id": "scout", "key": "bytes", "value_base64": "AP8=", "ttl": 3600},
        {"op": "create", "agent_id": "scout", "key": "name", "value": "Ada"},
        {"op": "increment", "agent_id": "scout", "key": "steps", "amount": 2**60},
        {"op": "append", "agent_id": "scout", "prefix": "log/", "value": 1},
        {"op": "delete", "agent_id": "scout", "key": "old"},
        {"op": "set_attributes", "agent_id": "scout", "attributes": {"user": "u7"}},
        {"op": "label", "agent_id": "scout", "name": "start"},
    ]
    results = gateway.call("commit", operations=operations)["results"]
    assert results[2:5] == [True, 2**60, *client.list_keys("scout", prefix="log/")]
    read = gateway.call("state/get_many", agent_id="scout", keys=["null", "bytes"], at="start")
    assert [record["exists"] for record in read["records"]] == [True, True]
    assert read["records"][1]["value_base64"] == "AP8="
    assert client.get("scout", "bytes") == b"\x00\xff"
    (found,) = gateway.call("agents/find", where={"user": "u7"})["agents"]
    assert gateway.call("agents/list")["agents"] == [found["agent_id"]] == ["scout"]
    assert len(gateway.call("history/replay", with_before=True)["events"][0]["operations"]) == 8


def test_pages_share_one_snapshot(gateway):
    first = gateway.call("commit", operations=[put("scout", f"k/{n}", "fox") for n in range(3)])
    page = gateway.call("state/scan", agent_id="scout", prefix="k/", limit=2)
    gateway.put("scout", "k/9", "fox")
    position = {"agent_id": "scout", "after": page["next"], "at": page["served_at"]}
    rest = gateway.call("state/scan", **position)
    assert [record["key"] for record in page["records"] + rest["records"]] == ["k/0", "k/1", "k/2"]
    assert rest["next"] is None
    assert gateway.call("state/keys", **position)["keys"] == ["k/2"]
    at = first["committed_at"]
    hits = gateway.call("state/search", agent_id="scout", query="fox", offset=1, at=at)["hits"]
    assert [hit["record"]["receipt"]["rank"] for hit in hits] == [2, 3]


def test_a_search_takes_the_conditions_of_a_query(gateway):
    gateway.call("commit", operations=[put("scout", f"k/{n}", {"foxes": n}) for n in range(3)])
    search = {"agent_id": "scout", "query": "fox", "limit": 1}
    (hit,) = gateway.call("state/search", **search, where={"foxes": {"$gt": 1}})["hits"]
    assert hit["record"]["key"] == "k/2"
    assert gateway.request("state/search", search | {"where": {"foxes": {"$is": 1}}}).status == 400


def test_the_pages_of_a_query_share_one_snapshot(gateway):
    claims = [{"amount": 7000}, {"amount": 300}, {"amount": 9000, "scan": "x" * 100_000}]
    puts = [put(f"claim/{n}", "claim", claim) for n, claim in enumerate(claims)]
    first = gateway.call("commit", operations=puts)
    wanted = {"agent_prefix": "claim/", "key": "claim", "where": {"amount": {"$gt": 5000}}}
    order = {"order_by": "amount", "descending": True}
    page = gateway.call("state/query", **wanted, **order, limit=1)
    gateway.put("claim/1", "claim", {"amount": 6000})
    rest = gateway.call("state/query", **wanted, **order, cursor=page["next"])
    found = [(row["agent_id"], row["record"]["value"]) for row in page["records"] + rest["records"]]
    assert (found, rest["next"]) == ([("claim/2", claims[2]), ("claim/0", claims[0])], None)
    then = first["commit_ts"]
    assert (page["served_at"], rest["served_at"]) == (then, then)
    now = gateway.call("state/count", **wanted)
    assert (now["count"], now["served_at"] > then) == (3, True)
    earlier = gateway.call("state/count", **wanted, at=first["committed_at"])
    assert earlier == {"count": 2, "served_at": then}
    empty = gateway.call("state/query", agent_prefix="none/", at=first["committed_at"])
    assert empty == {"records": [], "next": None, "served_at": then}
    contradiction = {**wanted, **order, "cursor": page["next"], "at": now["served_at"]}
    assert gateway.error("state/query", contradiction)[:2] == (400, "InvalidRequest")


def test_a_repeated_commit_writes_nothing_even_though_its_reads_have_changed(gateway):
    receipt = gateway.call("state/get", agent_id="scout", key="steps")["receipt"]
    increment = {"op": "increment", "agent_id": "scout", "key": "steps"}
    key_range = gateway.call("state/keys", agent_id="scout")["range"]
    body = {"operations": [increment], "read_set": {"keys": [receipt], "ranges": [key_range]}}
    first, second = (gateway.request("commit", body, idempotency_key="k").body for _ in range(2))
    assert second == first | {"duplicate": True}
    assert gateway.call("state/get", agent_id="scout", key="steps")["value"] == 1
    other = {"operations": [put("scout", "other", 1)]}
    assert gateway.error("commit", other, idempotency_key="k") == (422, "IdempotencyKey", "no")


def test_a_read_set_detects_changes_phantoms_and_erasures(gateway):
    def fails_after(change, read_set):
        change()
        body = {"operations": [put("other", "key", 1)], "read_set": read_set}
        return gateway.error("commit", body) == CONFLICT

    def read():
        return {"keys": [gateway.call("state/get", agent_id="scout", key="key")["receipt"]]}

    assert fails_after(lambda: gateway.put("scout", "key", 1), read())
    erase = {"agent_id": "scout", "key": "key", "timeout": 0}
    assert fails_after(lambda: gateway.call("agents/erase", **erase), read())
    empty = gateway.call("state/scan", agent_id="scout", prefix="seat/")["range"]
    assert fails_after(lambda: gateway.put("scout", "seat/1", 1), {"ranges": [empty]})
    page = gateway.call("state/keys", agent_id="scout", prefix="seat/", limit=1)["range"]
    gateway.put("scout", "seat/2", 1)
    gateway.put("other", "key", 1, read_set={"ranges": [page]})
    condition = {"agent_id": "scout", "key": "seat/2", "absent": True}
    response = gateway.request("commit", {"operations": [], "preconditions": [condition]})
    assert [conflict["key"] for conflict in response.body["conflicts"]] == ["seat/2"]


def test_concurrent_transactions_lose_no_update(gateway):
    def add(_):
        while True:
            record = gateway.call("state/get", agent_id="scout", key="sum")
            operations = [put("scout", "sum", (record["value"] or 0) + 1)]
            body = {"operations": operations, "read_set": {"keys": [record["receipt"]]}}
            if (status := gateway.request("commit", body).status) != 409:
                return status

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(add, range(12))) == [200] * 12
    assert gateway.call("state/get", agent_id="scout", key="sum")["value"] == 12


def test_a_receipt_of_another_cluster_is_rejected(gateway, tmp_path):
    """A restore also makes another cluster, which reuses versions and commit numbers."""
    with running_gateway(str(tmp_path / "other")) as other:
        other = other._replace(namespace=gateway.namespace)
        other.put("policy", "limit", 100)
        page = other.call("state/scan", agent_id="policy")
    gateway.put("policy", "limit", 1000)
    reads, write = [page["records"][0]["receipt"]], {"operations": [put("clerk", "refund", 80)]}

    for name, body in [
        ("commit", write | {"reads": reads}),
        ("commit", write | {"read_set": {"keys": reads}}),
        ("commit", write | {"read_set": {"ranges": [page["range"]]}}),
        ("chats/append", {"chat_id": "ben", "messages": [{"role": "user"}], "reads": reads}),
    ]:
        assert gateway.error(name, body) == (409, "HistoryReplaced", "no")


def test_receipts_lead_from_a_decision_to_its_cause_and_back(gateway):
    cause = gateway.put("policy", "limit", 1000, actor="mallory")
    receipt = gateway.call("state/get", agent_id="policy", key="limit")["receipt"]
    gateway.put("policy", "limit", 100)
    decision = gateway.put("clerk", "refund", 900, reads=[receipt])
    commits = gateway.call("history/explain", agent_id="clerk", key="refund")["commits"]
    assert [commit["commit_ts"] for commit in commits] == [decision, cause]
    impact = gateway.call("history/impact", agent_id="policy", key="limit", version=1)
    assert [reader["agent_id"] for reader in impact["readers"]] == ["clerk"]
    trace = gateway.call("history/trace", text="1000", memory="policy", key="limit")
    assert (trace["origins"][0]["actor"], trace["copies"][0]["value"]) == ("mallory", 1000)
    assert gateway.error("history/trace", {"text": "1000"})[0] == 400
    (change,) = gateway.call("history/diff", agent_id="policy", a=cause)["keys"]
    assert (change["before"]["value"], change["after"]["value"]) == (1000, 100)
    page = gateway.call("history/replay", limit=2, preview_bytes=1)
    rest = gateway.call("history/replay", start_ts=page["next"], with_reads=True)
    assert (rest["events"][0]["reads"][0]["commit_ts"], rest["next"]) == (cause, None)
    assert gateway.error("history/conversation", {"agent_id": "clerk"}) == (404, "NotFound", "no")


def test_a_trace_takes_verdicts(gateway):
    gateway.put("policy", "limit", 1000)
    start = {"text": "1000", "memory": "policy", "key": "limit"}
    gateway.put("policy", "limit", "A grand")
    (question,) = [
        row
        for row in gateway.call("history/trace", **start)["questions"]
        if row["text"] == "A grand"
    ]
    trace = gateway.call("history/trace", **start, verdicts={question["sentences"][0]["id"]: True})
    assert [(row["text"], row["by"]) for row in trace["decided"]] == [("A grand", "person")]
    assert trace["copies"][-1]["value"] == "A grand"
    assert gateway.error("history/trace", start | {"verdicts": {"a sentence": True}})[0] == 400
    assert gateway.error("history/trace", start | {"verdicts": {question["id"]: True}})[0] == 400


def test_forks_and_merges_can_be_repeated(gateway):
    gateway.put("scout", "route", ["north"])
    fork = {"agent_id": "scout", "new_agent_id": "trial"}
    first, second = (gateway.request("agents/fork", fork, idempotency_key="k") for _ in range(2))
    assert (first.status, first.body) == (200, second.body)
    assert gateway.error("agents/fork", fork, idempotency_key="x") == (409, "AgentExists", "no")
    gateway.put("scout", "route", ["north", "west"])
    gateway.put("trial", "route", ["north", "east"])
    merge = {"source": "trial", "target": "scout"}
    assert gateway.request("agents/merge", merge).body["keys"] == ["route"]
    assert gateway.call("agents/merge", **merge, dry_run=True)["conflicts"]
    assert gateway.call("agents/merge", **merge, strategy="union")["written"]
    assert gateway.call("agents/merge", **merge, strategy="union")["commit_ts"] is None
    assert len(gateway.call("state/get", agent_id="scout", key="route")["value"]) == 3


def repeatable(gateway, name, **body):
    return lambda: gateway.request(name, body, idempotency_key="k")


def test_a_repeated_merge_or_fork_does_no_more_than_the_first(gateway, client):
    gateway.put("scout", "route", "north")
    fork = repeatable(gateway, "agents/fork", agent_id="scout", new_agent_id="trial")
    merge = repeatable(gateway, "agents/merge", source="trial", target="scout")
    forked = fork().body
    gateway.put("trial", "route", "east")
    commit_ts = merge().body["commit_ts"]
    gateway.put("trial", "route", "over the cliff")
    repeat = merge().body
    assert (repeat["reason"], repeat["commit_ts"]) == ("AlreadyCommitted", commit_ts)
    assert client.get("scout", "route") == "east"
    client.remove_agent("trial")
    assert fork().body == forked
    assert client.list_agents() == ["scout"]


@pytest.mark.parametrize("selection", [{"key": "key"}, {"everything": True, "remove": True}])
def test_a_repeated_erasure_spares_later_values_and_forks(gateway, client, selection):
    gateway.put("scout", "key", "old")
    client.fork("scout", "copy")
    gateway.put("copy", "key", "old")
    options = selection | {"forks": True, "timeout": 0}
    erase = repeatable(gateway, "agents/erase", agent_id="scout", **options)
    commit_ts = erase().body["commit_ts"]
    gateway.put("scout", "key", "new")
    client.fork("scout", "later")
    head = gateway.put("later", "key", "new")
    assert erase().body["commit_ts"] == commit_ts
    assert_nothing_written(client, after=head)
    assert repeatable(gateway, "agents/erase", agent_id="later", **options)().status == 200
    assert (client.get("scout", "key"), client.get("later", "key")) == ("new", None)


@pytest.mark.parametrize("erase", [False, True])
def test_a_repeated_deletion_spares_a_new_chat(gateway, erase):
    delete = repeatable(gateway, "chats/delete", chat_id="ada", erase=erase)
    for text in ("old", "new"):
        gateway.call("chats/append", chat_id="ada", messages=[{"content": text}])
        assert delete().status == 200
    assert gateway.call("chats/read", chat_id="ada")["messages"] == [{"content": "new"}]


def test_a_commit_stores_its_own_traceparent_only(gateway, client):
    body = {"operations": [put("scout", "key", 1)]}
    for headers in ({"traceparent": TRACEPARENT}, {}, {"traceparent": "nonsense"}):
        assert gateway.request("commit", body, **headers).status == 200
    extras = [event.metadata.extra for event in client.replay("scout")]
    assert extras == [{"traceparent": TRACEPARENT}, {}, {}]


def test_a_watch_resumes_without_gaps_or_repeats(gateway):
    gateway.put("scout", "key", "before")
    with gateway.watch("agent_id=scout") as messages:
        start = next(messages)
        assert set(start) == {"id"}
    commits = [gateway.put("scout", "key", number) for number in range(2)]
    with gateway.watch("agent_id=scout&after=0", last_event_id=start["id"]) as messages:
        first = next(message for message in messages if "data" in message)
    check_shape(json.loads(first["data"]), Event)
    with gateway.watch("agent_id=scout", last_event_id=first["id"]) as messages:
        gateway.put("other", "key", 1)
        commits.append(gateway.put("scout", "key", 2))
        events = (message for message in messages if "data" in message)
        assert [int(message["id"]) for message in (first, next(events), next(events))] == commits
    assert gateway.error("watch", last_event_id="x") == gateway.error("watch?x=1") == INVALID
    assert gateway.error(f"watch?after={2**50}") == (400, "PointOutOfRange", "no")


def test_bad_requests_get_typed_errors_and_write_nothing(gateway):
    nested = b"[" * 100_000 + b"]" * 100_000
    raw_put = b'{"operations": [{"op": "put", "agent_id": "a", "key": "k", "value": %b}]}'
    for body in (b"{", b"\xff", b"[]", {"operations": [], "typo": 1}, raw_put % nested):
        assert gateway.error("commit", body) == INVALID
    for value in (b"1e999", b"NaN", b"9" * 5000, b'"\xff"', b'["\\ud83d", 1e999]'):
        assert gateway.error("commit", raw_put % value)[::2] == (400, "no")
    response = gateway.request("commit", {"operations": [put("a", "k", {"text": "cut \ud83d"})]})
    assert "$.text: contains an unpaired surrogate" in response.body["detail"]
    assert gateway.error("state/get", {"agent_id": "\udc00", "key": "k"}) == INVALID
    assert gateway.error("state/get", {"\udc00": 1}) == INVALID
    assert gateway.error("state/keys", {"agent_id": "a", "at": "2026-01-01T00:00:00"}) == INVALID
    assert gateway.error("/v1/%ff/agents/list", {}) == INVALID
    assert gateway.error("nothing", {}) == (404, "UnknownCall", "no")
    assert gateway.error("commit") == (405, "MethodNotAllowed", "no")
    assert gateway.call("history/replay")["events"] == []


def test_the_deepest_value_round_trips(gateway):
    value = json.loads("[" * JSON_DEPTH_MAX + "]" * JSON_DEPTH_MAX)
    gateway.put("scout", "key", value)
    assert gateway.request("state/get", {"agent_id": "scout", "key": "key"}).body["value"] == value


def test_an_oversized_body_is_rejected_before_it_is_sent(gateway):
    with closing(gateway.connect()) as connection:
        headers = gateway.headers(content_length=str(BODY_BYTES_MAX + 1))
        connection.request("POST", gateway.path("commit"), None, headers)
        assert connection.getresponse().status == 413


@pytest.mark.parametrize(
    "start",
    [
        b"GET /",
        b"GET / HTTP/1.1\r\nx: ",
        b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx: ",
    ],
)
def test_endless_headers_end_the_connection(gateway, start):
    address = "127.0.0.1", urlsplit(gateway.url).port
    with socket.create_connection(address) as connection, pytest.raises(ConnectionError):
        connection.sendall(start + b"x" * 32 * 1024 * 1024)


def test_a_request_does_not_inherit_the_trace_of_the_one_before_it(gateway, client):
    body = json.dumps({"operations": [put("scout", "key", 1)]})
    head = f"POST {gateway.path('commit')} HTTP/1.1\r\nhost: localhost\r\n"
    head += f"authorization: Bearer {gateway.token}\r\ncontent-length: {len(body)}\r\n"
    last_headers = f"traceparent: {TRACEPARENT}", "connection: close"
    with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port)) as connection:
        connection.sendall("".join(f"{head}{each}\r\n\r\n{body}" for each in last_headers).encode())
        while connection.recv(4096):
            pass
    extras = [event.metadata.extra for event in client.replay("scout")]
    assert extras == [{"traceparent": TRACEPARENT}, {}]


@pytest.mark.parametrize("is_chunked", [False, True])
def test_an_offer_to_upgrade_is_ignored(gateway, client, is_chunked):
    body = json.dumps({"operations": [put("scout", "key", 1)]})
    head = f"POST {gateway.path('commit')} HTTP/1.1\r\nhost: localhost\r\nupgrade: h2c\r\n"
    head += f"authorization: Bearer {gateway.token}\r\n"
    head += "transfer-encoding: chunked" if is_chunked else f"content-length: {len(body)}"
    body = f"{len(body):x}\r\n{body}\r\n0\r\n\r\n" if is_chunked else body
    with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port)) as connection:
        for options in ("Upgrade, HTTP2-Settings", "Upgrade, close"):
            connection.sendall(f"{head}\r\nconnection: {options}\r\n\r\n{body}".encode())
        while connection.recv(4096):
            pass
    assert client.get_state("scout", "key").version == 2


@pytest.mark.slow
def test_only_vectors_may_have_more_than_a_million_items(gateway):
    numbers = b"[%b0]" % (b"0," * VALUE_ITEMS_MAX)
    body = b'{"operations": [{"op": "put", "agent_id": "a", "key": "k", "value": %b}]}' % numbers
    assert gateway.error("commit", body) == (413, "TooLarge", "no")
    body = b'{"operations": [], "vectors": {"documents": [["text", %b]]}}' % numbers
    assert gateway.request("langgraph/store/batch", body).status == 200


def test_half_a_body_is_never_committed(gateway):
    body = json.dumps({"operations": [put("scout", "key", 1)]})
    head = f"POST {gateway.path('commit')} HTTP/1.1\r\nhost: localhost\r\n"
    head += f"authorization: Bearer {gateway.token}\r\ncontent-length: {len(body) + 1}\r\n\r\n"
    with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port)) as connection:
        connection.sendall((head + body).encode())
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
    gateway.put("scout", "later", 1)
    assert gateway.call("state/keys", agent_id="scout")["keys"] == ["later"]


@pytest.mark.slow
def test_the_largest_value_round_trips_and_fills_a_page(gateway):
    data = base64.b64encode(bytes(VALUE_BYTES_MAX)).decode()
    operation = {"op": "put", "agent_id": "scout", "key": "a", "value_base64": data}
    gateway.call("commit", operations=[operation])
    gateway.put("scout", "b", "x" * 100_000)
    page = gateway.request("state/scan", {"agent_id": "scout"}).body
    assert [record["value_base64"] == data for record in page["records"]] == [True]
    (record,) = gateway.call("state/scan", agent_id="scout", after=page["next"])["records"]
    assert record["value"] == "x" * 100_000
    both = {"agent_id": "scout", "keys": ["a", "b"]}
    assert gateway.error("state/get_many", both) == (413, "TooLarge", "no")
    gateway.put("other", "c", "x" * 5_000_000)
    diff = {"agent_id": "scout", "other": "other"}
    assert gateway.error("history/diff", diff) == (413, "TooLarge", "no")
    assert len(gateway.call("history/diff", **diff, preview_bytes=10)["keys"]) == 3


def test_the_api_and_the_console_do_not_accept_each_others_token(gateway):
    browser, anonymous = Browser(gateway.console_url), gateway._replace(token="")
    denied = (401, "NotAuthenticated", "no")
    assert browser.get("/agents").status == 200
    assert anonymous.error("agents/list", {}, cookie=browser.cookie, origin=gateway.url) == denied
    console_token = gateway.console_url.partition("token=")[2]
    assert gateway._replace(token=console_token).error("agents/list", {}) == denied
    assert anonymous.error(f"watch?token={gateway.token}") == denied
    assert gateway.request(f"/agents?token={gateway.token}").status == 401


def test_a_call_with_a_token_may_name_any_host(gateway):
    assert gateway.request("agents/list", {}, host="one-node:8600").status == 200


def test_other_hosts_and_origins_get_nothing(gateway):
    anonymous = gateway._replace(token="")
    assert anonymous.error("agents/list", {}, host="evil.example")[0] == 401
    assert anonymous.error("watch", host="evil.example")[0] == 401
    for path in ("/v1/openapi.json", "/v1/unknown", "/agents"):
        assert gateway.request(path, host="evil.example").status == 421
    response = gateway.request("agents/list", {}, origin="https://evil.example")
    assert not any(name.startswith("access-control") for name in response.headers)


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_examples_in_the_documentation_run(gateway, tmp_path):
    page = markdown.snippets("http.md", (ROOT / "docs/http.md").read_text("utf-8"))
    environment = os.environ | {"TOKEN": gateway.token, "no_proxy": "*"}
    address = {"localhost:8600": gateway.url}
    assert markdown.run(page, directory=tmp_path, environment=environment, replacements=address)


def test_health_and_openapi_need_no_token(gateway):
    anonymous = gateway._replace(token="")
    assert anonymous.request("/v1/health", host="10.0.0.7").body["status"] == "ok"
    assert anonymous.request("/v1/openapi.json").body == json.loads(document_text())


@pytest.mark.slow
def test_a_read_only_gateway_with_a_given_token_exits_despite_a_watch(directory, shared_gateway):
    token = "0123456789abcdef"
    with running_gateway(directory, "--read-only", STATEHOUSE_SERVE_TOKEN=token) as gateway:
        assert gateway.token == ""
        gateway = gateway._replace(token=token)
        assert gateway.error("commit", {"operations": []}) == (403, "PermissionDenied", "no")
        connection = gateway.connect()
        connection.request("GET", gateway.path("watch"), None, gateway.headers())
        response = connection.getresponse()
    with closing(connection):
        assert response.read().startswith(b"id: ")


def test_an_unreachable_database_is_a_retryable_error():
    with running_gateway("127.0.0.1:1", "--timeout", "0.2") as gateway:
        status, _, written = gateway.error("commit", {"operations": [put("a", "k", 1)]})
        assert gateway.error("/v1/health") == (503, "Unavailable", "no")
    assert (status, written) == (503, "no")


def test_only_its_token_renews_or_releases_a_lease(gateway, client):
    def commit(op, **fields):
        return {"operations": [{"op": f"{op}_lease", "agent_id": "a", "name": "lock", **fields}]}

    token = gateway.call("commit", **commit("acquire", holder="me", ttl=600))["commit_ts"]
    assert gateway.error("commit", commit("acquire", holder="you")) == (409, "LeaseHeld", "no")
    for fields in ({"ttl": 0}, {"ttl": 1e300}, {"holder": "\ud83d"}, {"name": "\ud83d"}):
        assert gateway.error("commit", commit("acquire", **{"holder": "you"} | fields))[0] == 400
    for op in ("renew", "release"):
        assert gateway.error("commit", commit(op, token=0))[0] == 400
        assert gateway.error("commit", commit(op, token=token + 1)) == (409, "LeaseLost", "no")
        assert [lease.holder for lease in client.leases.list()] == ["me"]
        gateway.call("commit", **commit(op, token=token))
    assert client.leases.list() == []
