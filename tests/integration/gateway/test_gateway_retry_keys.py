"""Retry keys commit once through any gateway, and use none of a user's idempotency keys."""

import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from statehouse._values.retry_key import parse_key
from statehouse.models import Grant
from statehouse.testing import processes

from statehouse import AlreadyCommittedError, ConflictError, Statehouse
from tests.helpers.daemon import running
from tests.helpers.gateway import put, running_gateway
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

INCREMENT = {"operations": [{"op": "increment", "agent_id": "scout", "key": "steps"}]}
LARGE = "x" * 3_000_000


def daemon_with(limit):
    code = f"from statehouse_server.core import limits; limits.{limit};"
    return (sys.executable, "-c", code + "from statehouse_server.daemon import main; main()")


def retry_key(commit_ts=0):
    return f"statehouse-retry:{commit_ts}:{uuid4()}"


def send(gateway, name, body, key, **headers):
    response = gateway.request(name, body, idempotency_key=key, **headers)
    assert response.status == 200, response.body
    return {name: value for name, value in response.body.items() if name != "duplicate"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        daemon = (*daemon_with("USER_IDEMPOTENCY_KEYS_MAX = 1"), *processes.DAEMON[-2:])
        patch.setattr(processes, "DAEMON", daemon)
        with SecureCluster(tmp_path_factory.mktemp("secure"), nodes=1) as cluster:
            patch.undo()
            yield cluster


@pytest.fixture(scope="module")
def shared_gateways(cluster):
    token = cluster.create_user("app", Grant.on("*", "read", "write"))
    options = cluster.nodes[0].client_address, "--credentials", cluster.directory / "certs/app.toml"
    with running_gateway(*options) as first, running_gateway(*options) as second:
        yield [gateway._replace(token=token) for gateway in (first, second)]


@pytest.fixture
def gateways(shared_gateways, agent_id):
    return [gateway._replace(namespace=agent_id) for gateway in shared_gateways]


@pytest.fixture
def client(cluster, agent_id):
    with cluster.client(namespace=agent_id) as client:
        yield client


def test_retry_keys_are_not_limited(gateways, client):
    send(gateways[0], "commit", INCREMENT, "the only one")
    for _ in range(3):
        key = retry_key()
        first, repeat = (send(gateway, "commit", INCREMENT, key) for gateway in gateways)
        assert repeat == first
    assert client.get("scout", "steps") == 4


def test_a_repeat_with_another_traceparent_gets_the_first_response(gateways, client):
    key, trace = retry_key(), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b716920333{}-01"
    first, repeat = (
        send(gateway, "commit", INCREMENT, key, traceparent=trace.format(number))
        for number, gateway in enumerate(gateways)
    )
    assert (repeat, client.get("scout", "steps")) == (first, 1)


def test_a_large_value_is_written_once(gateways, client):
    key, body = retry_key(), {"operations": [put("scout", "map", LARGE)]}
    first, repeat = (send(gateway, "commit", body, key) for gateway in gateways)
    assert (repeat, client.get_state("scout", "map").version) == (first, 1)


@pytest.mark.parametrize("fields", [{}, {"after": ""}])
@pytest.mark.parametrize("text", ["Hi", LARGE], ids=["small", "large"])
def test_messages_are_appended_once(gateways, client, text, fields):
    key, body = retry_key(), {"chat_id": "ben", "messages": [{"role": "user", "content": text}]}
    first, repeat = (send(gateway, "chats/append", body | fields, key) for gateway in gateways)
    assert (repeat, len(list(client.replay("chat/ben")))) == (first, 1)


def test_overlapping_attempts_that_rerun_after_conflicts_append_once(gateways):
    def attempt(gateway, key):
        # The client numbers messages of this size, so concurrent requests conflict.
        body = {"chat_id": "ben", "messages": [{"key": key, "content": LARGE[:1_100_000]}]}
        return key, gateway.request("chats/append", body, idempotency_key=key)

    with ThreadPoolExecutor(8) as pool:
        keys = [retry_key() for _ in range(4)]
        responses = list(pool.map(attempt, gateways * 4, sorted(keys * 2)))
    stored = [
        message["key"] for message in gateways[0].call("chats/read", chat_id="ben")["messages"]
    ]
    assert len(stored) == len(set(stored)) > 0
    for key, response in responses:
        assert key in stored if response.status == 200 else response.body["written"] == "unknown"


def test_a_request_that_reran_after_an_erasure_is_not_committed_again(client):
    """The leader rejects the first try without the log, so it stores no result for that op id."""

    def handle(key, read_at):
        with client.begin_transaction(idempotency_key=key) as tx:
            tx.require("scout", "note", unchanged_since=read_at)
            tx.increment("scout", "steps")

    header = retry_key()
    first, repeat = parse_key(header), parse_key(header)
    before_erasure = client.put("scout", "note", "secret")
    client.erase("scout", key="note", timeout=0)
    with pytest.raises(ConflictError):
        handle(first, before_erasure)
    handle(first, client.head().commit_ts)
    with pytest.raises(AlreadyCommittedError):
        handle(repeat, client.head().commit_ts)
    assert client.get("scout", "steps") == 1


@pytest.mark.parametrize("conflicts", [1, 3])
def test_a_repeat_continues_where_the_first_attempt_died_and_only_one_commits(client, conflicts):
    def handle(key, version):
        with client.begin_transaction(idempotency_key=key) as tx:
            tx.require("scout", "note", version=version)
            tx.increment("scout", "steps")

    header = retry_key()
    first, repeat = parse_key(header), parse_key(header)
    for _ in range(conflicts):
        with pytest.raises(ConflictError):
            handle(first, version=7)
    for _ in range(conflicts):
        with pytest.raises(ConflictError, match="expected version 7"):
            handle(repeat, version=0)
    handle(repeat, version=0)
    client.put("scout", "note", "new")
    # A new attempt does not go through the conflicts again, which could exceed its deadline.
    for key in (first, parse_key(header)):
        with pytest.raises(AlreadyCommittedError):
            handle(key, version=1)
    assert client.get("scout", "steps") == 1


def test_a_repeat_continues_after_a_conflict_that_names_no_key(client):
    def handle(key, read_at):
        with client.begin_transaction(idempotency_key=key) as tx:
            tx._require_range(client.namespace, "copy", "", "", "", False, read_at)
            tx.increment("other", "steps")

    client.put("scout", "note", "secret")
    before_erasure = client.fork("scout", "copy").forked_at
    client.erase("scout", key="note", timeout=0)
    header = retry_key()
    first, repeat = parse_key(header), parse_key(header)
    for key, read_at in [(first, before_erasure), (repeat, client.head().commit_ts)]:
        with pytest.raises(ConflictError) as conflict:
            handle(key, read_at)
        assert not conflict.value.conflicts
    handle(repeat, client.head().commit_ts)
    assert client.get("other", "steps") == 1


def test_a_repeat_learns_of_a_commit_that_is_not_in_its_agents_history(gateways, client):
    key = retry_key()
    first = send(gateways[0], "commit", INCREMENT, key)
    body = {"operations": [put("other", "key", 1)]}
    repeat = gateways[1].request("commit", body, idempotency_key=key).body
    assert (repeat["reason"], repeat["commit_ts"]) == ("AlreadyCommitted", first["commit_ts"])
    assert client.list_agents() == ["scout"]


def test_messages_are_appended_once_from_a_position_before_another_keys_erasure(gateways, client):
    body = {"chat_id": "ben", "messages": [{"role": "user", "content": "Hi"}]}
    body["position"] = gateways[0].call("chats/append", **body)["position"]
    client.put("chat/ben", "note", "secret")
    client.erase("chat/ben", key="note", timeout=0)
    key = retry_key()
    first, repeat = (send(gateway, "chats/append", body, key) for gateway in gateways)
    assert repeat == first
    assert len(gateways[0].call("chats/read", chat_id="ben")["messages"]) == 2


def test_a_key_is_never_used_for_other_writes(gateways, client):
    gateway, committed, conflicted = gateways[0], retry_key(), retry_key()
    other = {"operations": [put("scout", "other", 1)]}
    send(gateway, "commit", INCREMENT, committed)
    assert gateway.error("commit", other, idempotency_key=committed)[1] == "AlreadyCommitted"
    absent = {"preconditions": [{"agent_id": "scout", "key": "steps", "absent": True}]}
    assert gateway.error("commit", other | absent, idempotency_key=conflicted)[1] == "Conflict"
    assert gateway.error("commit", other, idempotency_key=conflicted) == (409, "Conflict", "no")
    assert gateway.error("commit", other, idempotency_key="statehouse-retry:0:guessable")[0] == 400
    assert client.list_keys("scout") == ["steps"]


def test_another_user_gets_no_result_with_a_used_key(gateways, cluster, client):
    key, other = retry_key(), gateways[0]._replace(token=cluster.credentials()["token"])
    first = send(gateways[0], "commit", INCREMENT, key)
    assert other.error("commit", INCREMENT, idempotency_key=key) == (409, "RetryKeyExpired", "no")
    refused = {"chat_id": "ben", "messages": [{}], "after": "item/1"}
    assert other.error("chats/append", refused, idempotency_key=key)[1] == "RetryKeyExpired"
    assert send(gateways[1], "commit", INCREMENT, key) == first
    assert client.get("scout", "steps") == 1


def test_a_late_repeat_is_rejected_with_a_commit_ts_for_new_keys(tmp_path):
    command = [*daemon_with("DEDUP_WINDOW_US = 1"), "--listen", "127.0.0.1:0"]
    command += ["--data", str(tmp_path / "data"), *processes.DAEMON[-2:]]
    with (
        running(command, tmp_path / "log") as (_, address),
        Statehouse(address) as client,
        running_gateway(address) as gateway,
    ):
        key = retry_key()
        send(gateway, "commit", INCREMENT, key)

        def rejection():
            client.put("other", "key", 1)
            response = gateway.request("commit", INCREMENT, idempotency_key=key)
            return response.status != 200 and response

        response = eventually(rejection)
        assert (response.body["reason"], response.body["written"]) == ("RetryKeyExpired", "no")
        refused = {"chat_id": "ben", "messages": [{}], "after": "item/1"}
        assert gateway.error("chats/append", refused, idempotency_key=key)[1] == "RetryKeyExpired"
        send(gateway, "commit", INCREMENT, retry_key(response.headers["statehouse-commit-ts"]))
        assert client.get("scout", "steps") == 2


def test_a_key_dated_beyond_the_last_commit_is_rejected(gateways, client):
    """A client has such a commit_ts after a restore. A late repeat would commit again."""
    last = client.put("other", "key", 1)
    response = gateways[0].request("commit", INCREMENT, idempotency_key=retry_key(last + 1000))
    assert response.status == 409
    assert (response.body["reason"], response.body["written"]) == ("RetryKeyExpired", "no")
    # The other gateway has not seen this commit_ts yet.
    send(gateways[1], "commit", INCREMENT, retry_key(response.headers["statehouse-commit-ts"]))
    assert client.get("scout", "steps") == 1
