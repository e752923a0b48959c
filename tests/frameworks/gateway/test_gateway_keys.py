"""What an `Idempotency-Key` of either kind promises, for every call of the gateway that writes.

The tests count the commits of this file's node, so none may leave a lease or a TTL that could
expire. A node and a gateway for each would take ten times as long.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from langgraph.checkpoint.base.id import uuid6
from statehouse.errors import TrimmedError
from statehouse.gateway.call_table import CALLS
from statehouse.integrations._base.deletion import in_background
from statehouse.models import Grant
from statehouse.testing import processes

from statehouse import Statehouse
from tests.fixtures import clients, gateways
from tests.frameworks.gateway.gateway_writes import (
    BATCH,
    CHAT,
    FIRST,
    FORKED,
    MERGE,
    WRITES,
    checkpoint,
    delete_chat,
    delete_thread,
    erasure,
    item,
    message,
    task,
    value,
    writes,
)
from tests.helpers.daemon import running
from tests.helpers.gateway import acquire_lease, lease_header, running_gateway
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

every_write = pytest.mark.parametrize("write", WRITES, ids=str)


shared_gateway = gateways.of_statehouse_server
gateway = gateways.in_new_namespace
db = clients.beside_gateway


@pytest.fixture(params=["", "statehouse-retry:0:"], ids=["own", "retry"])
def key(request):
    return f"{request.param}{uuid4()}"


def send(gateway, request, key, **headers):
    """Every attempt has another span, as it has in a traced application."""
    span = f"00-{uuid4().hex}-{uuid4().hex[:16]}-01"
    return gateway.request(*request, idempotency_key=key, traceparent=span, **headers)


def succeed(gateway, request, key):
    response = send(gateway, request, key)
    assert response.status == 200, response.body
    return response.body


def refusal(gateway, request, key):
    body = send(gateway, request, key).body
    return body.get("reason"), body.get("written")


def send_all(gateway, requests):
    for name, body in requests:
        gateway.call(name, **body)


def state_of(db):
    agents = db.list_agents()
    rows = ((agent, row) for agent in agents for row in db.scan_prefix(agent, ""))
    return agents, [(agent, row.key, row.commit_ts) for agent, row in rows]


def commits_of(db, action):
    before = db.head().commit_ts
    action()
    return range(before + 1, db.head().commit_ts + 1)


def without_progress(answer):
    """A repeated erasure reports its commit, but not what that found."""
    if "cleared" in answer:
        return answer["commit_ts"]
    return {name: part for name, part in answer.items() if name != "duplicate"}


def test_every_call_that_writes_has_a_request():
    writing = {name for name, call in CALLS.items() if call.writes}
    assert {write.request[0] for write in WRITES} == writing


@every_write
def test_a_request_without_a_key_makes_no_extra_commit(gateway, db, write):
    send_all(gateway, write.before)
    assert len(commits_of(db, lambda: send_all(gateway, [write.request]))) == write.commits


@every_write
def test_a_repeat_writes_nothing_and_is_told_of_the_first_attempt(gateway, db, write, key):
    send_all(gateway, write.before)
    answers = []
    commits = commits_of(db, lambda: answers.append(succeed(gateway, write.request, key)))
    assert len(commits) == write.keyed_commits

    def check_repeat():
        state, repeat = state_of(db), send(gateway, write.request, key)
        assert state_of(db) == state
        if repeat.status == 200:
            assert without_progress(repeat.body) == without_progress(answers[0])
        else:
            assert repeat.body["reason"] == "AlreadyCommitted", repeat.body
            assert repeat.body["commit_ts"] in commits

    check_repeat()
    send_all(gateway, write.later)
    check_repeat()
    db.put(write.subject, "own", 1)
    with db.claim(write.subject):
        check_repeat()
    db.fork(write.subject, "copy")
    check_repeat()
    db.remove_agent(write.subject)
    check_repeat()
    send_all(gateway, write.later)
    check_repeat()
    db.erase(write.subject, everything=True, remove=True, forks=True, **in_background({}))
    check_repeat()


@every_write
def test_a_repeat_is_told_of_the_first_attempt_although_its_lease_is_lost(gateway, db, write, key):
    send_all(gateway, write.before)
    lease = lease_header(acquire_lease(gateway, "job"))
    assert send(gateway, write.request, key, statehouse_lease=lease).status == 200
    db.leases.revoke("job", "lock")
    send_all(gateway, write.later)
    state = state_of(db)
    repeat = send(gateway, write.request, key, statehouse_lease=lease)
    assert repeat.status == 200 or repeat.body["reason"] == "AlreadyCommitted", repeat.body
    assert state_of(db) == state


@every_write
def test_a_first_attempt_under_a_lost_lease_is_told_that_it_wrote_nothing(gateway, db, write, key):
    send_all(gateway, write.before)
    lease = lease_header(acquire_lease(gateway, "job"))
    revoked_at = db.leases.revoke("job", "lock")
    body = send(gateway, write.request, key, statehouse_lease=lease).body
    assert (body.get("reason"), body.get("written")) == ("LeaseLost", "no")
    assert db.head().commit_ts == revoked_at


@pytest.mark.parametrize("write", [each for each in WRITES if each.before], ids=str)
def test_overlapping_attempts_commit_once(gateway, db, write, key):
    send_all(gateway, write.before)
    start = db.head().commit_ts
    with ThreadPoolExecutor(4) as pool:
        responses = list(pool.map(lambda _: send(gateway, write.request, key), range(4)))

    assert db.head().commit_ts - start == write.keyed_commits
    answers = [without_progress(each.body) for each in responses if each.status == 200]
    assert answers == [answers[0]] * len(answers)
    assert {each.body["reason"] for each in responses if each.status != 200} <= {"AlreadyCommitted"}


def test_a_repeated_append_gets_its_answer_after_the_chat_has_begun_again(gateway, key):
    last = gateway.call("chats/append", **message("old")[1])
    request = message("hi", after=last["keys"][-1], position=last["position"])
    first = succeed(gateway, request, key)
    for _ in range(2):
        send_all(gateway, [delete_chat(False), message("new")])
        assert succeed(gateway, request, key) == first | {"duplicate": True}


def test_a_write_that_reran_after_a_conflict_is_not_refused_by_its_fence(gateway, db, key):
    """The repeat gets the stored conflict of the first try, and finds the thread erased."""
    position = gateway.call("chats/append", **message("old")[1])["position"]
    db.put(CHAT, "note", "secret")
    db.erase(CHAT, key="note", timeout=0)
    request = message("hi", position=position)
    first = gateway.request(*request, idempotency_key=key).body
    send_all(gateway, [delete_chat(True)])
    repeat = gateway.request(*request, idempotency_key=key).body
    assert (repeat["reason"], repeat["commit_ts"]) == ("AlreadyCommitted", first["commit_ts"])


def test_a_repeated_checkpoint_of_a_run_gets_its_position_or_its_commit(gateway, db, key):
    gateway.call(FIRST[0], **FIRST[1])
    loaded = gateway.call("langgraph/checkpoints/get", thread_id="t")
    run = {"position": loaded["position"], "parent_etag": loaded["etag"]}
    request = checkpoint("2", "next", parent="1", **run)
    first = succeed(gateway, request, key)
    assert succeed(gateway, request, key) == first
    send_all(gateway, [delete_thread(True)])
    repeat = send(gateway, request, key).body
    assert (repeat["reason"], repeat["commit_ts"]) == (
        "AlreadyCommitted",
        first["position"]["since"],
    )
    assert db.list_agents() == []


def test_a_request_that_committed_in_part_is_not_told_that_it_wrote_nothing(gateway, key):
    earlier, later = str(uuid6()), str(uuid6())
    send_all(gateway, [checkpoint(later, "old")])
    out_of_order = checkpoint(earlier, "next", parent=later, tasks=[task(2, "__error__")])
    assert refusal(gateway, out_of_order, key) == ("InvalidRequest", "unknown")
    send_all(gateway, [delete_thread(False)])
    assert refusal(gateway, out_of_order, key) == ("ThreadDeleted", "unknown")


@pytest.mark.parametrize(
    ("first", "other"),
    [
        (checkpoint("2", "same"), checkpoint("2", "same", thread_id="other")),
        (checkpoint("2", "same"), checkpoint("2", "different")),
        (writes("same"), writes("same", thread_id="other")),
        (writes("same"), writes("different")),
        (item("same"), item("same", key="other")),
        (item(None), item("new")),
    ],
)
def test_a_key_that_is_reused_for_other_data_is_refused(gateway, db, key, first, other):
    send_all(gateway, [FIRST, checkpoint("1", "old", thread_id="other")])
    succeed(gateway, first, key)
    state = state_of(db)
    assert refusal(gateway, other, key) == ("IdempotencyKey", "no")
    assert state_of(db) == state
    db.erase("other", everything=True, timeout=0)
    if other[1].get("thread_id") == "other":
        assert send(gateway, other, key).status != 200


def test_a_key_that_is_reused_for_another_chat_stores_or_deletes_it_or_is_refused(gateway, db, key):
    succeed(gateway, message("hi"), key)
    assert send(gateway, message("hi", chat_id="ada"), key).status in (409, 422)
    succeed(gateway, ("chats/delete", {"chat_id": "ada"}), key)
    succeed(gateway, delete_chat(False), key)
    assert db.list_agents() == []


def test_a_refusal_of_the_gateway_leaves_the_key_unused(gateway, db, key):
    request = erasure("a", everything=True)
    assert refusal(gateway, request, key) == ("AgentNotFound", "no")
    send_all(gateway, [*FORKED, value("a", "ours"), value("draft", "theirs")])
    assert refusal(gateway, MERGE, key) == ("MergeConflict", "no")
    assert refusal(gateway, message("hi", after="item/1"), key) == ("Conflict", "no")
    succeed(gateway, (MERGE[0], MERGE[1] | {"dry_run": True}), key)
    succeed(gateway, (request[0], request[1] | {"dry_run": True}), key)

    db.put("a", "key", "theirs")
    assert succeed(gateway, MERGE, key)["commit_ts"]
    assert succeed(gateway, request, key)["key_count"] == 1
    assert not succeed(gateway, message("hi", after=""), key)["duplicate"]


def test_a_deletion_that_a_claim_has_refused_can_be_repeated(gateway, db, key):
    send_all(gateway, [message("old")])
    with db.claim(CHAT):
        assert refusal(gateway, delete_chat(False), key) == ("StaleOwner", "no")
    succeed(gateway, delete_chat(False), key)
    assert db.list_agents() == []


def test_a_retry_key_that_the_node_has_refused_stays_refused(gateway, db):
    key = f"statehouse-retry:0:{uuid4()}"
    send_all(gateway, [message("old")])
    with db.claim(CHAT):
        assert refusal(gateway, message("hi"), key) == ("StaleOwner", "no")
    assert refusal(gateway, message("hi"), key) == ("RetryKeyRefused", "no")
    assert len(db.list_keys(CHAT, prefix="item/")) == 1


def test_requests_that_cannot_write_make_no_commit_with_a_key(gateway, db, key):
    get = BATCH, {"operations": [{"op": "get", "namespace": ["u"], "key": "key"}]}
    without_vectors = item("text", index={"model": "m", "dims": 2})
    assert not commits_of(
        db, lambda: [succeed(gateway, each, key) for each in (get, without_vectors)]
    )


def test_a_step_of_a_graph_is_one_commit_with_its_results(gateway, db, key):
    send_all(gateway, [FIRST])
    request = checkpoint("2", "next", parent="1", tasks=[task(1), task(2, task_id="other")])
    assert len(commits_of(db, lambda: succeed(gateway, request, key))) == 1


@pytest.mark.slow
def test_a_repeat_after_retention_has_trimmed_the_first_attempt(tmp_path):
    code = "from statehouse_server.core import limits; limits.DEDUP_WINDOW_US = 1;"
    command = [sys.executable, "-c", code + "from statehouse_server.daemon import main; main()"]
    command += ["--listen", "127.0.0.1:0", "--data", str(tmp_path / "data"), *processes.DAEMON[-2:]]
    with (
        running(command, tmp_path / "log") as (_, url),
        running_gateway(url) as shared,
        Statehouse(url) as db,
    ):
        sent = []
        for write in WRITES:
            gateway = shared._replace(namespace=str(write))
            client = db.with_options(namespace=str(write))
            client.retention.set(versions=1)
            send_all(gateway, write.before)
            commits = commits_of(db, lambda g=gateway, w=write: succeed(g, w.request, "key"))
            client.put(write.subject, "own", 1)
            client.remove_agent(write.subject)
            send_all(gateway, write.later)
            sent.append((write, gateway, client, commits))
        marked_at = client.put("marker", "key", 0)

        def is_trimmed():
            client.put("marker", "key", 1)
            try:
                return client.get_state("marker", "key", at=marked_at).trimmed
            except TrimmedError:
                return True

        eventually(is_trimmed)
        for write, gateway, client, commits in sent:
            state, repeat = state_of(client), send(gateway, write.request, "key")
            assert state_of(client) == state, write.label
            if repeat.body.get("reason") == "AlreadyCommitted":
                assert repeat.body["commit_ts"] in commits, write.label
            elif repeat.status != 200:
                assert repeat.body["reason"] == "OutcomeUnknown", (write.label, repeat.body)


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("secure"), nodes=1) as cluster:
        options = "--credentials", str(cluster.directory / "certs/admin.toml")
        with running_gateway(cluster.nodes[0].client_address, *options) as gateway:
            yield cluster, gateway


def as_user(secure, *verbs):
    """Return a gateway with a new user's token, and an administrator's client."""
    (cluster, gateway), name = secure, f"u{uuid4().hex}"
    token = cluster.create_user(name, Grant.on(f"{name}/*", *verbs))
    return gateway._replace(token=token, namespace=name), cluster.client(namespace=name)


@pytest.mark.slow
def test_a_user_who_may_erase_but_not_write_uses_up_a_key(secure, key):
    gateway, admin = as_user(secure, "read", "erase")
    with admin:
        for erase in (False, True):
            chat = "chats/delete", {"chat_id": f"new-{erase}", "erase": erase}
            succeed(gateway, chat, key)
            admin.put(f"chat/new-{erase}", "key", "new")
            succeed(gateway, chat, key)
            assert admin.get(f"chat/new-{erase}", "key") == "new"


@pytest.mark.slow
def test_a_user_who_may_not_read_the_history_learns_of_the_commit(secure, key):
    gateway, admin = as_user(secure, "write")
    with admin:
        first = succeed(gateway, value("a", 1), key)
        assert send(gateway, value("a", 1), key).body["commit_ts"] == first["commit_ts"]
        assert admin.get_state("a", "key").version == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_", [value("a", 1), message("hi"), FIRST, item("old"), item(None, erase_on_delete=True)]
)
def test_a_denial_says_that_nothing_was_written_only_if_that_is_so(secure, key, request_):
    gateway, admin = as_user(secure, "read", "write")
    with admin:
        succeed(gateway, request_, key)
        admin.auth.set_role(f"of-{gateway.namespace}", [Grant.on("elsewhere/*", "read")])
        reason, written = refusal(gateway, request_, key)
        assert reason == "AlreadyCommitted" or written == "unknown"
        assert refusal(gateway, request_, key[:-4] + "0000") == ("PermissionDenied", "no")
