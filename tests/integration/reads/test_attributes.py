"""Agent attributes, the search for agents by them, and key listings with a delimiter."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from statehouse.cli.main import run
from statehouse.errors import IdempotencyKeyError, StatehouseError
from statehouse.models import AttributesChange, Ownership
from statehouse.models.attributes import ATTRIBUTES_KEY

from statehouse import InvalidRequestError, TooLargeError, TransactionAbortedError, check_events
from tests.fixtures import clients, nodes

server = nodes.server
client = clients.of_server_in_new_namespace


def found(client, where=None, **options):
    return [agent.agent_id for agent in client.find_agents(where, **options)]


def update(client, agent, **changes):
    with client.begin_transaction() as tx:
        tx.update_attributes(agent, **changes)
    return tx.commit_ts


def test_agents_are_found_by_all_given_values_newest_first(client):
    client.set_attributes("a", {"user": "ann", "tag": ["x", "y"]})
    client.set_attributes("b", {"user": "bob", "tag": "x"})
    commit_ts = client.set_attributes("c", {"user": "ann", "tag": "y"})
    client.put("untagged", "k", 1)
    assert found(client) == ["c", "b", "a"]
    assert found(client, {"user": "ann"}) == ["c", "a"]
    assert found(client, {"user": "ann", "tag": "x"}) == found(client, {"tag": ["x", "y"]}) == ["a"]
    assert found(client, {"user": "eve"}) == found(client, limit=0) == []
    assert found(client.with_options(namespace="other")) == []
    (agent,) = client.find_agents(limit=1)
    assert (agent.attributes, agent.commit_ts) == ({"user": ["ann"], "tag": ["y"]}, commit_ts)
    assert agent.committed_at == client.as_of(commit_ts).committed_at
    assert found(client, cursor=agent.cursor) == ["b", "a"]
    assert client.list_keys("a") == []


def test_an_update_changes_some_names_and_moves_the_agent_to_the_front(client):
    first = client.set_attributes("a", {"status": "waiting", "tag": "x", "old": "1", "more": "1"})
    client.set_attributes("b", {"tag": "x"})
    update(client, "a", set={"status": "failed", "more": []}, add={"tag": ["x", "y"]}, remove="old")
    assert client.get_attributes("a") == {"status": ["failed"], "tag": ["x", "y"]}
    assert client.get_attributes("a", at=first)["status"] == ["waiting"]
    assert found(client, {"tag": "x"}) == ["a", "b"]
    assert found(client, {"status": "waiting"}) == []
    client.set_attributes("a", {})
    assert (client.get_attributes("a"), found(client)) == ({}, ["b"])


def test_an_update_that_does_not_fit_is_refused(client):
    orders = [str(number) for number in range(32)]
    update(client, "a", add={"order": orders})
    tx = client.begin_transaction()
    tx.put("a", "k", 1)
    tx.update_attributes("a", add={"order": "32"})
    with pytest.raises(TransactionAbortedError, match="'a' would have 33 attribute") as caught:
        tx.commit()
    assert isinstance(caught.value.cause, TooLargeError)
    assert (set(client.get_attributes("a")["order"]), client.list_keys("a")) == (set(orders), [])
    update(client, "a", add={"order": "31"})
    update(client, "a", set={"order": "32"})
    assert found(client, {"order": "32"}) == ["a"]


def test_an_update_that_does_not_fit_in_a_thread_commits_and_marks_it(client):
    update(client, "a", add={"framework": "own", "user": "ann", "n": [str(n) for n in range(30)]})
    assert found(client, {"overflow": "true"}) == []
    update(client, "a", set={"status": "waiting"}, add={"late": "1"})
    attributes = client.get_attributes("a")
    assert sum(map(len, attributes.values())) == 32
    assert "late" not in attributes
    update(client, "a", remove="n")
    assert found(client, {"overflow": "true", "user": "ann", "status": "waiting"}) == ["a"]


def test_an_update_with_an_idempotency_key_is_applied_once(client):
    for number, attributes in enumerate(({"status": "waiting"}, {})):
        first = client.set_attributes("a", attributes, idempotency_key=f"key {number}")
        client.set_attributes("a", {"status": "failed"})
        assert client.set_attributes("a", attributes, idempotency_key=f"key {number}") == first
        assert client.get_attributes("a") == {"status": ["failed"]}
        with pytest.raises(IdempotencyKeyError):
            client.set_attributes("a", {"status": "other"}, idempotency_key=f"key {number}")


def test_sort_keys_and_times_select_ranges(client):
    for name, key in (("a", 30), ("b", 10), ("c", 20)):
        client.set_attributes(name, {"k": "v"}, sort_key=key)
    update(client, "a", sort_key=0)
    assert found(client) == ["a", "c", "b"]
    assert found(client, sort_key_from=10, sort_key_before=30) == ["c", "b"]
    assert found(client, sort_key_before=0) == []
    last = client.find_agents(limit=1)[0].committed_at
    assert found(client, updated_from=last + timedelta(microseconds=1)) == []
    assert found(client, updated_from=last)[0] == "a"
    assert "a" not in found(client, updated_before=last)
    client.set_attributes("b", {"k": "v"}, sort_key=datetime(2000, 1, 1, tzinfo=UTC))
    assert found(client, sort_key_from=datetime(1999, 1, 1, tzinfo=UTC)) == ["b"]


def test_a_fork_is_found_by_what_it_inherits_until_its_parent_is_erased(client):
    client.set_attributes("parent", {"user": "ann"})
    for parent, name in (("parent", "fork"), ("fork", "grandchild"), ("parent", "own")):
        client.fork(parent, name)
    client.set_attributes("own", {"user": "bob"})
    client.remove_agent("parent")
    assert found(client, {"user": "ann"}) == ["fork", "grandchild"]
    client.erase("parent", everything=True)
    assert (found(client), client.get_attributes("grandchild")) == (["own"], {})
    assert list(client.integrity.verify())[-1].ok


def test_an_erasure_reports_or_erases_the_attributes_that_a_fork_has_copied(client):
    client.set_attributes("parent", {"user": "ann"})
    client.fork("parent", "fork")
    update(client, "fork", set={"status": "waiting"})
    (copy,) = client.erase("parent", everything=True, timeout=0).remaining
    assert (copy.agent, copy.keys, found(client)) == ("fork", (ATTRIBUTES_KEY,), ["fork"])
    assert not client.erase("parent", everything=True, forks=True, timeout=0).remaining
    assert found(client) == []


def test_the_find_command_prints_pages(server, client, capsys):
    def find(*arguments):
        code = run(["--url", server.url, "--namespace", client.namespace, "find", *arguments])
        return code, *capsys.readouterr()

    for name in ("a", "b"):
        client.set_attributes(name, {"user": "a=b", "tag": ["x", "y"]})
    _, table, note = find("user=a=b", "tag=x", "--limit", "1", "--since", "1h ago")
    assert table.splitlines()[1].startswith("b ")
    assert table.endswith("user=a=b tag=x tag=y\n")
    _, page, note = find("--cursor", note.split()[-1], "-o", "json")
    assert ([agent["agent_id"] for agent in json.loads(page)], note) == (["a"], "")
    assert find("--before", "1h ago")[:2] == (0, "No agent matches.\n")
    assert find("user")[0] == find("--since", "7")[0] == 2


def test_an_exported_history_with_attributes_verifies(server, client, tmp_path):
    client.set_attributes("a", {"user": "ann"})
    client.erase("a", everything=True, timeout=0)
    client.set_attributes("a", {"user": "bob"})
    client.set_attributes("a", {})
    options, file = ["--url", server.url, "--namespace", client.namespace], str(tmp_path / "a")
    assert run([*options, "dump", "a", "--history", "-o", file]) == 0
    assert run([*options, "verify", "--file", file]) == 0


def test_a_transaction_holds_a_bounded_number_of_updates(client):
    with client.begin_transaction() as tx:
        for number in range(128):
            tx.update_attributes(f"a{number}", add={"k": "v"})
        with pytest.raises(TooLargeError, match="transaction_attribute_updates_max"):
            tx.set_attributes("one more", {"k": "v"})
    assert len(found(client)) == 128
    tx = client.begin_transaction()
    for _ in range(129):
        tx._attribute_updates = 0  # As a client without this check would.
        tx.set_attributes("a", {"k": "v"})
    with pytest.raises(TransactionAbortedError, match="transaction_attribute_updates_max"):
        tx.commit()


def test_events_carry_the_attributes_until_they_are_erased(client):
    update(client, "a", add={"user": 'é"\n'}, sort_key=7)
    client.put("a", "k", 1)
    client.erase("a", key="k")
    events = list(client.replay("a", with_proof=True))
    assert events[0].operations[0].system_change == AttributesChange((("user", 'é"\n'),), 7)
    assert check_events(events).ok
    assert found(client) == ["a"]
    client.erase("a", everything=True)
    events = list(client.replay("a", with_proof=True))
    (operation,) = events[0].operations
    assert operation.erased
    assert operation.system_change == AttributesChange()
    assert check_events(events).ok
    assert found(client) == []


def test_attributes_can_be_erased_without_the_keys(client):
    client.put("a", "k", 1)
    client.set_attributes("a", {"user": "ann"})
    for name in ("heir", "masked"):
        client.fork("a", name)
    client.erase("masked", key=ATTRIBUTES_KEY)
    assert (found(client), client.get_attributes("masked")) == (["a", "heir"], {})
    assert "ann" not in str(list(client.replay("masked")))
    replaced = client.set_attributes("a", {"user": "bob"})
    assert client.erase("a", key=ATTRIBUTES_KEY, before=replaced).keys == (ATTRIBUTES_KEY,)
    assert found(client) == ["a"]
    for name in ("a", "heir", "masked"):
        events = list(client.replay(name, with_proof=True))
        assert "ann" not in str(events)
        assert check_events(events).ok
        assert client.get(name, "k") == 1
    client.erase("a", key=ATTRIBUTES_KEY)
    assert found(client) == []
    assert list(client.integrity.verify())[-1].ok
    with pytest.raises(StatehouseError, match="reserved for attributes"):
        client.put("a", ATTRIBUTES_KEY, 1)


def test_a_rollback_of_owned_keys_restores_the_attributes_unless_they_were_erased(client):
    points = {}
    for status in ("waiting", "done"):
        with client.begin_transaction() as tx:
            tx.own("a", Ownership("session", ["item/*"]))
            tx.put("a", f"item/{status}", 1)
            tx.set_attributes("a", {"status": status})
        points[status] = tx.commit_ts
    client.rollback("a", points["waiting"])
    assert [agent.agent_id for agent in client.find_agents({"status": "waiting"})] == ["a"]
    client.erase("a", key=ATTRIBUTES_KEY, timeout=0)
    client.rollback("a", points["done"])
    assert client.get_attributes("a") == {}


def test_undoing_and_merging_keys_leaves_the_attributes(client):
    start = client.put("a", "k", 1)
    client.fork("a", "fork")
    with client.begin_transaction() as tx:
        tx.put("a", "k", 2)
        tx.set_attributes("a", {"user": "ann"})
    client.rollback("a", start)
    with client.begin_transaction() as tx:
        tx.put("fork", "other", 1)
        tx.set_attributes("fork", {"user": "bob"})
    client.merge("fork", "a")
    assert client.list_keys("a") == ["k", "other"]
    assert client.get_attributes("a") == {"user": ["ann"]}


@pytest.mark.parametrize(
    ("attributes", "error"),
    [
        ({"n": [str(n) for n in range(33)]}, TooLargeError),
        ({"n" * 129: "v"}, TooLargeError),
        ({"n": "é" * 129}, TooLargeError),
        ({"": "v"}, InvalidRequestError),
        ({"n": 1}, InvalidRequestError),
        (["n"], InvalidRequestError),
    ],
)
def test_invalid_attributes_are_rejected(client, attributes, error):
    with pytest.raises(error):
        client.set_attributes("a", attributes)
    with pytest.raises(error):
        client.find_agents(attributes)
    assert client.list_agents() == []


def test_an_invalid_cursor_is_rejected(client):
    for cursor in ("", "x.1.a", "-1.1.a", "1.1.", f"{2**63}.1.a"):
        with pytest.raises(InvalidRequestError, match="cursor"):
            client.find_agents(cursor=cursor)


def test_a_delimiter_lists_each_common_prefix_once(client):
    with client.begin_transaction() as tx:
        for key in ("a", "b/", "b/1", "b/2/x", "b/\U0010ffff/", "b0", "c/1", "gone/1"):
            tx.put("a", key, 1)
        tx.delete("a", "gone/1")

    def listed(**options):
        return client.list_keys("a", delimiter="/", **options)

    assert listed() == listed(reverse=True)[::-1] == ["a", "b/", "b0", "c/"]
    assert listed(prefix="b/") == ["b/", "b/1", "b/2/", "b/\U0010ffff/"]
    assert listed(after="b/", limit=1) == listed(after="b/1", limit=1) == ["b0"]
    assert listed(after="b/", reverse=True) == ["a"]
