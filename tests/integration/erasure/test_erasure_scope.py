"""Erasure covers inherited values and earlier generations, and reports remaining copies."""

import json

import pytest
from statehouse.cli.main import run
from statehouse.errors import AgentNotFoundError
from statehouse.models import replay_state, state_hash

from statehouse import InvalidRequestError, NotFoundError, check_events
from tests.fixtures import clients, nodes
from tests.helpers.commits import assert_nothing_written

server = nodes.server
client = clients.of_server_in_new_namespace


def remaining_copies(erased):
    return [(copy.agent, copy.relation, copy.keys) for copy in erased.remaining]


def stored_values(client):
    return [op.value for event in client.replay() for op in event.operations if op.value]


def test_erasing_a_fork_hides_inherited_values_and_reports_the_parent(client):
    client.put("thread", "customer", "555-0199")
    point = client.fork("thread", "copy").forked_at
    client.remove_agent("thread")
    erased = client.erase("copy", everything=True, timeout=0)
    assert (erased.keys, remaining_copies(erased)) == (
        ("customer",),
        [("thread", "ancestor", ("customer",))],
    )
    assert erased.remaining[0].removed
    assert client.get_state("copy", "customer", at=point, verified=True).erased
    assert [version.value for version in client.history("copy", "customer")] == [None, None]
    assert client.rollback("copy", point) is None
    assert client.get("copy", "customer") is None
    assert check_events(client.replay("copy", with_proof=True)).ok
    assert client.get_state("thread", "customer", at=point).value == "555-0199"


def test_an_earlier_generation_is_erased_and_a_mistyped_name_is_not(client):
    point = client.put("support", "customer/7/phone", "555-0199")
    client.remove_agent("support")
    client.put("support", "greeting", "hello")
    for typo in ({"key": "custmer/7/phone"}, {"prefix": "custmer/"}):
        with pytest.raises(NotFoundError, match="nothing was erased"):
            client.erase("support", **typo)
    with pytest.raises(AgentNotFoundError, match="nothing was erased"):
        client.erase("suport", everything=True)
    assert client.erase("support", prefix="customer/7/", timeout=0).version_count == 1
    assert client.get_state("support", "customer/7/phone", at=point).erased
    assert stored_values(client) == ["hello"]


def test_a_value_is_followed_through_several_merges(client):
    client.put("main", "other", 1)
    client.fork("main", "branch")
    client.fork("branch", "twig")
    client.put("twig", "phone", "555-0199")
    client.merge("twig", "branch")
    client.merge("branch", "main")
    preview = client.erase("twig", key="phone", dry_run=True)
    assert remaining_copies(preview) == [(name, "merge", ("phone",)) for name in ("branch", "main")]


def test_a_dry_run_predicts_the_result_and_writes_nothing(client):
    client.put("main", "other", 1)
    for fork in ("person", "idle"):
        client.fork("main", fork)
    client.put("person", "phone", "555-0199")
    client.fork("person", "what-if")
    client.put("what-if", "phone", "555-0199, work")
    client.merge("person", "main")
    head = client.head().commit_ts
    preview = client.erase("person", key="phone", dry_run=True)
    assert (preview.commit_ts, preview.keys) == (0, ("phone",))
    assert_nothing_written(client, after=head)
    assert remaining_copies(preview) == [
        ("main", "merge", ("phone",)),
        ("what-if", "fork", ("phone",)),
    ]
    assert remaining_copies(client.erase("main", key="phone", dry_run=True))[0][0] == "person"
    preview = client.erase("person", key="phone", forks=True, dry_run=True)
    erased = client.erase("person", key="phone", forks=True, timeout=0)
    for result in (preview, erased):
        assert [fork.agent for fork in result.forks] == ["what-if"]
        assert (remaining_copies(result), result.incomplete) == (
            [("main", "merge", ("phone",))],
            False,
        )
    assert not client.erase("main", key="phone", timeout=0).remaining
    assert stored_values(client) == [1]


def test_rolled_back_copy_newer_than_the_cutoff_is_reported(client):
    first = client.put("person", "phone", "555-0199")
    second = client.put("person", "phone", "none")
    client.rollback("person", first)
    erased = client.erase("person", key="phone", before=second, timeout=0)
    assert remaining_copies(erased) == [("person", "newer", ("phone",))]


def test_erasing_with_forks_and_removal_spares_a_reused_name_and_can_be_repeated(client):
    client.put("thread", "text", "secret")
    for fork in ("copy", "idle", "reused"):
        client.fork("thread", fork)
    client.fork("copy", "copy of copy")
    for fork in ("copy of copy", "reused"):
        client.put(fork, "more", f"secret of {fork}")
    client.remove_agent("reused")
    client.put("reused", "text", "unrelated")
    with pytest.raises(InvalidRequestError, match="needs everything"):
        client.erase("thread", key="text", remove=True)
    for _ in range(2):
        erased = client.erase("thread", everything=True, forks=True, remove=True, timeout=0)
        assert remaining_copies(erased) == [("reused", "fork", ("more",))]
        assert client.list_agents() == ["reused"]
    assert stored_values(client) == ["secret of reused", "unrelated"]


def test_removed_agents_are_listed_in_pages_so_that_they_can_be_erased(client):
    for name in ("user-7/a", "user-7/b", "user-7/c", "user-7/d", "user-8/a"):
        client.put(name, "event", f"secret of {name}")
        if name != "user-7/b":
            client.remove_agent(name)
    client.put("user-7/d", "event", "again")
    assert client.list_agents(removed=True, limit=1) == ["user-7/a"]
    assert client.list_agents(prefix="user-7/", removed=True, after="user-7/a") == ["user-7/c"]
    for removed in (False, True):
        for name in client.list_agents(prefix="user-7/", removed=removed):
            client.erase(name, everything=True, timeout=0)
    assert stored_values(client) == ["secret of user-8/a"]


@pytest.mark.parametrize(
    ("agent", "prefix"), [("ada", "memory/"), ("", "memory/"), ("fork", ""), ("fork", "memory/")]
)
def test_watcher_receives_the_erasure_of_a_value_it_has_seen(client, agent, prefix):
    written_at = client.put("ada", "memory/phone", "555-0199")
    forked_at = client.fork("ada", "fork").forked_at
    watch = client.watch(agent, prefix=prefix, after=0)
    assert next(watch).operations[0].value == "555-0199"
    erased_at = client.erase("ada", key="memory/phone", timeout=0).commit_ts
    with client.begin_transaction() as tx:
        tx.write("ada", "memory/end", 1)
        tx.write("fork", "memory/end", 1)
    event = next(event for event in watch if event.commit_ts > forked_at)
    assert event.commit_ts == erased_at
    assert event.operations[0].system_change.covers("memory/phone", written_at)


def test_cache_built_from_replay_stays_consistent(client):
    events = []

    def check_cache():
        start = events[-1].commit_ts + 1 if events else None
        events.extend(client.replay("leaf", start, prefix="m/"))
        assert state_hash(replay_state(events)) == state_hash(client.snapshot("leaf"))

    for agent, fork in (("root", "middle"), ("middle", "leaf")):
        client.put(agent, f"m/{agent}", 1)
        client.put(agent, f"m/{agent}/2", 1)
        client.fork(agent, fork)
    client.put("leaf", "m/leaf", 1)
    check_cache()
    client.erase("middle", key="m/root", timeout=0)
    check_cache()
    client.erase("root", everything=True, remove=True, timeout=0)
    check_cache()
    assert client.list_keys("leaf") == ["m/leaf", "m/middle", "m/middle/2"]
    assert check_events(client.replay("leaf", with_proof=True)).ok
    client.remove_agent("leaf")
    check_cache()


def test_cli_supports_dry_runs_and_lists_removed_agents(
    server, client, agent_id, capsys, monkeypatch
):
    monkeypatch.setenv("STATEHOUSE_URL", server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)

    def output(*arguments):
        assert run(list(arguments)) == 0
        return capsys.readouterr().out

    client.put("person", "phone", "555-0199")
    client.fork("person", "copy")
    client.put("copy", "note", "555-0199")
    preview = output("erase", "person", "--all", "--dry-run")
    assert "would erase 1 version(s) of 1 key(s) of agent person\n  phone\n" in preview
    assert "would remain: copy (fork) holds note" in preview
    options = "--all", "--forks", "--remove", "--reason", "request 4711", "--wait", "0"
    erased = json.loads(output("-o", "json", "erase", "person", *options))
    assert (erased["forks"][0]["agent"], erased["remaining"]) == ("copy", [])
    assert output("agents", "--removed").split() == ["copy", "person"]


def test_versions_that_one_commit_wrote_to_two_agents_are_counted_separately(client):
    with client.begin_transaction() as tx:
        tx.write("thread", "phone", "555-0199")
        tx.write("copy", "phone", "555-0100")
    client.remove_agent("copy")
    client.fork("thread", "copy")
    assert client.erase("copy", key="phone", dry_run=True).version_count == 2


def test_a_key_that_already_reads_as_erased_is_not_deleted(client):
    client.put("thread", "phone", "555-0199")
    client.fork("thread", "copy")
    point = client.head().commit_ts
    client.erase("copy", key="phone", timeout=0)
    client.remove_agent("thread")
    # It inherits its own earlier generation, through a fork that has erased the value.
    client.fork("copy", "thread", at=point)
    before = client.get_state("thread", "phone")
    client.erase("thread", key="phone", timeout=0)
    after = client.get_state("thread", "phone")
    assert (before.erased, after.erased, after.version) == (True, True, before.version)


def test_a_fork_is_not_sent_an_erasure_from_before_its_parent_was_forked(client):
    client.put("copy", "phone", "555-0100")
    client.remove_agent("copy")
    point = client.put("thread", "phone", "555-0199")
    client.erase("copy", key="phone", timeout=0)
    client.fork("thread", "copy")
    client.fork("copy", "what-if", at=point)
    assert client.get("what-if", "phone") == "555-0199"
    assert replay_state(client.replay("what-if")).records["phone"].value == "555-0199"
