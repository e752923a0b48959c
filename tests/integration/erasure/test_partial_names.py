"""A prefix that ends within a name erases, rolls back and merges nothing, unless that is meant."""

import pytest
from click.testing import CliRunner
from statehouse._client.calls import erasure
from statehouse.cli.main import cli
from statehouse.errors import MergeConflictError

from statehouse import InvalidRequestError
from tests.fixtures import clients
from tests.helpers.commits import assert_nothing_written

client = clients.of_cluster_for_the_file


def put_all(client, agent_id, keys):
    with client.begin_transaction() as tx:
        for key in keys:
            tx.put(agent_id, key, "555-0100")
    return tx.commit_ts


def erase(client, agent_id, prefix, **options):
    client.erase(agent_id, prefix=prefix, timeout=0, **options)


def roll_back(client, agent_id, prefix, **options):
    client.rollback(agent_id, 0, prefix=prefix, **options)


changes = pytest.mark.parametrize("change", [erase, roll_back])


@changes
@pytest.mark.parametrize(
    ("prefix", "other"),
    [
        ("user-1", "user-10/phone"),
        ("ann", "ann-marie"),
        ("ann", "ann.b"),
        ("ann", "ann_b/phone"),
        ("юля", "юляша"),
        ("jose\u0301", "jose\u0301e"),
    ],
)
def test_a_longer_name_is_named_and_spared_unless_it_is_meant(
    client, agent_id, change, prefix, other
):
    # A dry run lists only 100 keys.
    written_at = put_all(client, agent_id, [*(f"{prefix}/{n}" for n in range(150)), other])
    with pytest.raises(InvalidRequestError, match="partial_names=True") as caught:
        change(client, agent_id, prefix)
    assert repr(other) in str(caught.value)
    assert_nothing_written(client, after=written_at)
    change(client, agent_id, prefix, partial_names=True)
    assert client.list_keys(agent_id) == []


@changes
@pytest.mark.parametrize(
    ("prefix", "going", "staying"),
    [
        ("user-1", ["user-1", "user-1/phone", "user-1:mail"], ["user-2"]),
        ("user-1/", ["user-1/phone"], ["user-10/phone"]),
        ("draft-", ["draft-1", "draft-10"], ["drafts"]),
        ("k" * 1023, ["k" * 1023, "k" * 1023 + "/"], ["k"]),
    ],
    ids=["a whole name", "a folder", "no name", "the longest name"],
)
def test_a_prefix_that_reaches_nobody_else_works(client, agent_id, change, prefix, going, staying):
    put_all(client, agent_id, going + staying)
    change(client, agent_id, prefix)
    assert client.list_keys(agent_id) == staying


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_key_that_is_only_in_history_counts(client, agent_id, dry_run):
    put_all(client, agent_id, ["user-1", "user-10"])
    client.delete(agent_id, "user-10")
    with pytest.raises(InvalidRequestError, match="'user-10'"):
        erase(client, agent_id, "user-1", dry_run=dry_run)


def test_a_key_that_would_not_change_does_not_count(client, agent_id):
    before = put_all(client, agent_id, ["user-10"])
    put_all(client, agent_id, ["user-1"])
    client.rollback(agent_id, before, prefix="user-1")
    assert client.list_keys(agent_id) == ["user-10"]
    later = put_all(client, agent_id, ["user-2"]) + 1
    put_all(client, agent_id, ["user-20"])
    erase(client, agent_id, "user-2", before=later)
    assert client.list_keys(agent_id) == ["user-10", "user-20"]


def test_a_longer_name_in_one_fork_stops_the_erasure_of_all(client, agent_id):
    put_all(client, agent_id, ["user-1"])
    for fork, key in {"a": "user-1/x", "b": "user-10", "c": "user-1/x"}.items():
        client.fork(agent_id, f"{agent_id}-{fork}")
        written_at = put_all(client, f"{agent_id}-{fork}", [key])
    with pytest.raises(InvalidRequestError, match=f"'user-10' of agent '{agent_id}-b'"):
        erase(client, agent_id, "user-1", forks=True)
    assert_nothing_written(client, after=written_at)


@pytest.fixture
def write_after_each_preview(client, agent_id, monkeypatch):
    keys, commit = [], erasure._commit

    async def write_first(*arguments, **options):
        put_all(client, agent_id, keys)
        return await commit(*arguments, **options)

    monkeypatch.setattr(erasure, "_commit", write_first)
    return keys.append


@pytest.mark.parametrize("other", ["user-1-b", "user-10", "user-1a"])
def test_a_name_that_appears_after_the_check_is_spared(
    client, agent_id, write_after_each_preview, other
):
    put_all(client, agent_id, ["user-1"])
    write_after_each_preview(other)
    with pytest.raises(InvalidRequestError, match=repr(other)):
        erase(client, agent_id, "user-1")
    assert client.list_keys(agent_id) == ["user-1", other]


def test_a_busy_customer_does_not_block_their_erasure(client, agent_id, write_after_each_preview):
    put_all(client, agent_id, ["user-1"])
    for key in ("user-1", "user-1/phone", "user-1:mail", "user-2"):
        write_after_each_preview(key)
    erase(client, agent_id, "user-1")
    assert client.list_keys(agent_id) == ["user-2"]


@pytest.mark.parametrize("command", ["erase --reason 4711 --wait 0", "rollback --at 0"])
def test_the_commands_make_the_same_check(cluster, client, agent_id, command):
    put_all(client, agent_id, ["user-1", "user-10"])
    arguments = ["--url", cluster.endpoints, *command.split(), agent_id, "--prefix", "user-1"]
    refused = CliRunner().invoke(cli, arguments)
    assert refused.exit_code != 0
    assert "--partial-names" in refused.output
    assert client.list_keys(agent_id) == ["user-1", "user-10"]
    assert CliRunner().invoke(cli, [*arguments, "--partial-names"]).exit_code == 0
    assert client.list_keys(agent_id) == []


def test_a_merge_takes_a_longer_name_only_if_it_is_meant(client, agent_id):
    put_all(client, agent_id, ["user-20"])
    client.fork(agent_id, trial := f"{agent_id}-trial")
    written_at = put_all(client, trial, ["user-1/plan", "user-10/plan", "user-2", "user-2:plan"])
    for dry_run in (True, False):
        with pytest.raises(InvalidRequestError, match="'user-10/plan'"):
            client.merge(trial, agent_id, prefix="user-1", dry_run=dry_run)
    assert_nothing_written(client, after=written_at)
    assert len(client.merge(trial, agent_id, prefix="user-2").written) == 2
    assert len(client.merge(trial, agent_id, prefix="user-1", partial_names=True).written) == 2


@pytest.mark.parametrize("others", [{}, {"": "target"}])
def test_a_strategy_settles_a_longer_name_only_if_it_is_meant(client, agent_id, others):
    put_all(client, agent_id, ["other"])
    client.fork(agent_id, trial := f"{agent_id}-trial")
    for key in ("goal", "goal/next", "goal_budget"):
        client.put(agent_id, key, "live")
        client.put(trial, key, "trial")
    strategy = {"goal": "source"} | others
    with pytest.raises(MergeConflictError, match="middle of the name 'goal_budget'") as caught:
        client.merge(trial, agent_id, strategy=strategy)
    assert [conflict.key for conflict in caught.value.conflicts] == ["goal_budget"]
    named = client.merge(trial, agent_id, strategy=strategy | {"goal_": "target"}, dry_run=True)
    assert [merged.key for merged in named.written] == ["goal", "goal/next"]
    client.merge(trial, agent_id, strategy=strategy, partial_names=True)
    assert client.get(agent_id, "goal_budget") == "trial"
