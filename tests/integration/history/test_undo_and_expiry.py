"""`rollback`, `revert` and `merge` revive no value that has expired, and drop no TTL."""

from datetime import timedelta

import pytest

from statehouse import InvalidRequestError
from tests.fixtures import clients
from tests.helpers.commits import assert_nothing_written
from tests.helpers.waiting import eventually

HOUR = timedelta(hours=1)


client = clients.of_cluster_for_the_file


def let_a_ttl_pass(client, agent_id):
    """Wait until the cluster has expired every earlier value with a TTL of one second."""
    client.put(f"{agent_id}-timer", "timer", True, ttl=1)
    eventually(lambda: client.get(f"{agent_id}-timer", "timer") is None)


def test_a_rollback_restores_the_rest_and_no_expired_value(client, agent_id):
    with client.begin_transaction() as tx:
        for key in ("expired", "deleted", "replaced"):
            tx.put(agent_id, key, "493817", ttl=1)
        tx.put(agent_id, "session", "open", ttl=HOUR)
        tx.put(agent_id, "plan", "good")
    client.delete(agent_id, "deleted")
    for key in ("replaced", "session", "plan"):
        client.put(agent_id, key, "a mistake")
    let_a_ttl_pass(client, agent_id)
    client.rollback(agent_id, tx.commit_ts)
    state = {record.key: record.value for record in client.scan_prefix(agent_id, "")}
    assert state == {"plan": "good", "session": "open"}
    assert client.tooling.get_ttls(agent_id, state) == {"session": HOUR}
    assert client.rollback(agent_id, tx.commit_ts) is None


def test_a_revert_of_an_expiry_says_why_it_writes_nothing(client, agent_id):
    client.put(agent_id, "code", "493817", ttl=1)
    eventually(lambda: client.get(agent_id, "code") is None)
    expiry = client.get_state(agent_id, "code").commit_ts
    with pytest.raises(InvalidRequestError, match=r"expired.*'code'.*nothing was written"):
        client.revert(agent_id, expiry)
    assert_nothing_written(client, after=expiry)


def test_a_revert_still_undoes_a_write_over_an_expired_value(client, agent_id):
    client.put(agent_id, "code", "493817", ttl=1)
    mistake = client.put(agent_id, "code", None)
    let_a_ttl_pass(client, agent_id)
    client.revert(agent_id, mistake)
    assert not client.get_state(agent_id, "code").exists


def test_a_value_that_was_kept_alive_by_touches_is_restored(client, agent_id):
    client.put(agent_id, "session", "open", ttl=4)
    client.put(f"{agent_id}-timer", "timer", True, ttl=4)

    def has_outlived_its_ttl():
        assert client.touch(agent_id, "session") == ["session"]
        return client.get(f"{agent_id}-timer", "timer") is None

    eventually(has_outlived_its_ttl)
    client.revert(agent_id, client.delete(agent_id, "session"))
    assert client.get(agent_id, "session") == "open"


def test_the_values_of_a_removed_agent_expire_too(client, agent_id):
    client.put(agent_id, "code", "493817", ttl=1)
    good = client.put(agent_id, "session", "open", ttl=HOUR)
    client.remove_agent(agent_id)
    let_a_ttl_pass(client, agent_id)
    client.rollback(agent_id, good)
    assert client.list_keys(agent_id) == ["session"]


def test_a_merge_of_an_earlier_point_and_its_dry_run_leave_out_what_has_expired(client, agent_id):
    draft = f"{agent_id}-draft"
    client.put(agent_id, "plan", "good")
    client.fork(agent_id, draft)
    client.put(draft, "code", "493817", ttl=1)
    drafted_at = client.put(draft, "session", "open", ttl=HOUR)
    let_a_ttl_pass(client, agent_id)
    for dry_run in (True, False):
        merge = client.merge(draft, agent_id, source_at=drafted_at, dry_run=dry_run)
        assert [written.key for written in merge.written] == ["session"]
    assert client.tooling.get_ttls(agent_id, ["code", "session"]) == {"session": HOUR}


def test_a_fork_inherits_ttls_and_an_undo_in_it_revives_no_expired_value(client, agent_id):
    fork = f"{agent_id}-fork"
    client.put(agent_id, "session", "open", ttl=HOUR)
    point = client.put(agent_id, "code", "493817", ttl=1)
    client.fork(agent_id, fork, at=point)
    assert client.tooling.get_ttls(fork, ["session"]) == {"session": HOUR}
    client.tooling.attach(fork, [(client.get_state(fork, "session"), b"vector")])
    eventually(lambda: client.get(fork, "code") is None)
    assert client.get(fork, "code", at=point) == "493817"
    with client.begin_transaction() as tx:
        tx.put(fork, "session", "a mistake")
        tx.put(fork, "code", "a mistake")
    client.revert(fork, tx.commit_ts)
    client.rollback(fork, point)
    assert client.list_keys(fork) == ["session"]
    assert client.tooling.get_ttls(fork, ["session"]) == {"session": HOUR}


@pytest.mark.parametrize("other_keys", [0, 200], ids=["scanned", "by commits"])
def test_a_rollback_restores_the_ttl_of_an_equal_value(client, agent_id, other_keys):
    with client.begin_transaction() as tx:
        for number in range(other_keys):
            tx.write(agent_id, f"other/{number}", 0)
    before = {"lost": HOUR, "longer": HOUR, "gained": None, "same": HOUR, "never": None}
    after = {"lost": None, "longer": 2 * HOUR, "gained": HOUR, "same": HOUR, "never": None}
    good = max(client.put(agent_id, key, "equal", ttl=ttl) for key, ttl in before.items())
    for key, ttl in after.items():
        client.put(agent_id, key, "equal", ttl=ttl)
    assert client.tooling.plan_rollback(agent_id, good).keys == ["gained", "longer", "lost"]
    assert client.tooling.plan_rollback(agent_id, good, prefix="lost").keys == ["lost"]
    client.rollback(agent_id, good)
    assert client.tooling.get_ttls(agent_id, before) == {"lost": HOUR, "longer": HOUR, "same": HOUR}
    assert client.rollback(agent_id, good) is None


def test_a_ttl_counts_beside_another_order_of_fields_and_in_a_fork(client, agent_id):
    fork = f"{agent_id}-fork"
    for key in ("inherited", "lost", "reordered"):
        client.put(agent_id, key, {"a": 1, "b": 2}, ttl=HOUR)
    client.fork(agent_id, fork)
    good = client.put(fork, "other", 0)
    client.put(fork, "inherited", {"a": 1, "b": 2}, ttl=HOUR)
    client.put(fork, "lost", {"b": 2, "a": 1})
    client.put(fork, "reordered", {"b": 2, "a": 1}, ttl=HOUR)
    assert client.tooling.plan_rollback(fork, good).keys == ["lost"]
    assert client.diff(fork, good).keys == ()


def test_a_rollback_deletes_an_equal_value_that_should_have_expired(client, agent_id):
    good = client.put(agent_id, "code", "493817", ttl=1)
    client.put(agent_id, "code", "493817")
    let_a_ttl_pass(client, agent_id)
    client.rollback(agent_id, good)
    assert client.get(agent_id, "code") is None
