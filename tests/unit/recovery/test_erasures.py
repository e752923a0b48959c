"""A restore repeats each erasure of the log for exactly the commits that came before it."""

import sys
from dataclasses import replace

import pytest
from statehouse._client.calls import cluster as cluster_calls
from statehouse._shared.backup.erasure_export import AFTER_REWRITE
from statehouse_server.core import limits
from statehouse_server.core.attributes import AttributesUpdate
from statehouse_server.core.model import Metadata
from statehouse_server.core.system_records import ATTRIBUTES, Erasure, Fork, Removal, Rule
from statehouse_server.recovery.errors import RecoveryError

from tests.helpers import forking
from tests.helpers.backups import back_up
from tests.oracle.writing import delete, system_operation, write

DAY_US = 24 * 60 * 60 * 1_000_000


def test_later_erasures_are_repeated_and_earlier_ones_are_not(world, monkeypatch):
    monkeypatch.setattr(cluster_calls, "_ERASURES_PER_CALL", 2)
    first = world.new()
    first.commit(write("kept"))
    first.erase("kept")
    old, new = first.commit(write("k"), write("kept")), first.commit(write("k"))
    backup = first.back_up()
    first.erase("k", before=new)
    first.commit(write("k", agent="later"))
    first.erase(agent="later")
    export = first.export()
    assert [erasure.commit_ts for erasure in export.erasures] == [2, 5, 7]

    second = world.restore(backup, export, export)
    assert [second.is_erased(at) for at in (old, new)] == [True, False]
    assert not second.is_erased(old, "kept")
    repeated = world.restored.cluster.erasures
    assert (repeated.already_erased, repeated.unknown_agent, repeated.spared) == (1, 1, 0)
    assert (world.restored.cluster.erasures.count, world.restored.cluster.head.commit_ts) == (
        1,
        new,
    )


def test_forks_removals_and_reused_names(world):
    first = world.new()
    first.commit(write("k"))
    first.commit(system_operation(Fork("a", 1), agent="f"))
    first.commit(write("own", agent="f"))
    first.commit(write("k", agent="reused"))
    first.commit(system_operation(Removal(), agent="reused"))
    backup = first.back_up()
    first.commit(system_operation(Erasure(), agent="f"), system_operation(Removal(), agent="f"))
    first.commit(write("k", agent="reused"))
    first.erase(agent="reused")

    second = world.restore(backup, first.export())
    # The log of the restored cluster is enough for the same backup.
    for cluster in (second, world.restore(backup, second.export())):
        assert cluster.agents() == ["a"]
        assert [cluster.is_erased(3, key, "f") for key in ("k", "own")] == [True, True]
        assert cluster.is_erased(4, agent="reused")
        assert not cluster.is_erased(3)


def test_unfinished_erasure_is_exported_and_does_not_block_the_restore(world, monkeypatch):
    monkeypatch.setattr(limits, "ERASURE_ROWS_MAX", 1)
    first = world.new()
    first.commit(write("k"), write("p1"), write("p2"), write("p3"))
    first.commit(system_operation(Erasure(prefix="p")), finish=False)
    assert first.store.head.erasures
    assert [erasure.prefix for erasure in first.export().erasures] == ["p"]
    backup = first.back_up()
    first.commit(write("k", agent="b"))
    first.erase("k")
    second = world.restore(backup, first.export())
    assert all(second.is_erased(1, key) for key in ("k", "p3"))


@pytest.mark.parametrize(
    ("rule", "days", "is_outlived"),
    [
        (Rule(duration_us=DAY_US), 4, True),
        (Rule(duration_us=5 * DAY_US), 4, False),
        (Rule(versions=1), 1, True),
        (Rule(versions=1), 0, False),
        (Rule(key_prefix="heartbeat", versions=1), 4, False),
        (Rule(), 4, False),
    ],
)
def test_a_backup_that_outlived_a_rule_may_have_data_whose_erasure_found_nothing(
    world, rule, days, is_outlived
):
    first = world.new()
    first.commit(write("k"))
    first.commit(system_operation(rule))
    backup = first.back_up()
    world.offset_us = days * DAY_US
    world.restore(backup, first.export())
    assert world.restored.outlived_rules == [("default", rule)] * is_outlived
    world.restore(backup)  # Whoever passes no log repeats all erasures anyway.
    assert world.restored.outlived_rules == []


@pytest.mark.parametrize("rule", [Rule(duration_us=DAY_US), Rule(versions=1)])
def test_a_recent_backup_of_an_idle_cluster_has_outlived_no_rule(world, rule):
    first = world.new()
    first.commit(system_operation(rule))
    world.offset_us = 4 * DAY_US
    paths = world.path(), world.path()
    backup = back_up(first.store, *paths, cluster_id="first", taken_at_us=world.now_us())
    first.commit(write("k"))
    world.restore(backup, first.export())
    assert world.restored.outlived_rules == []


def test_retention_keeps_erasures_and_reports_the_forks_that_it_trimmed(world):
    first = world.new()
    first.commit(write("k"))
    first.commit(system_operation(Fork("a", 1), agent="f"))
    first.commit(write("own", agent="f"))
    backup = first.back_up()
    first.erase("k")
    first.erase("k")
    first.commit(system_operation(Removal(), agent="f"))
    first.commit(system_operation(Rule(duration_us=1)))
    for day in range(1, 5):
        world.offset_us = day * DAY_US
        first.commit(write("beat"))
        first.apply(trims=True)
    with first.store.view() as view:
        rows = view.preview_erasure("default", "a", Erasure("own"), lambda _: True)
        (fork,) = (row for row in rows if row and row.relation == "fork")
    assert (fork.key_count, fork.found) == (0, True)
    assert [erasure.commit_ts for erasure in first.export().erasures] == [4, 5]
    assert world.restore(backup, first.export()).is_erased(1)


@pytest.mark.parametrize("is_repeated", [True, False])
def test_erasure_of_a_replaced_history_spares_what_reused_its_commit_numbers(world, is_repeated):
    first = world.new()
    first.commit(write("k"))
    backup = first.back_up()
    for _ in range(9):
        first.commit(write("other"))
    first.erase()
    second = world.restore(backup, *[first.export()] * is_repeated)
    written_at = second.commit(write("k"))

    third = world.restore(second.back_up(), first.export(), second.export())
    assert [third.is_erased(at) for at in (1, written_at)] == [True, False]
    assert world.restored.cluster.erasures.count == (not is_repeated)
    assert world.restored.cluster.erasures.last_export.cluster_id == second.cluster_id
    # Two restores later, the first cluster's log is still recognized.
    fourth = world.restore(third.back_up(), first.export(), third.export())
    assert not fourth.is_erased(written_at)
    assert world.warnings == []


def test_undoing_a_restore_keeps_the_erasures_of_both_clusters(world):
    first = world.new()
    first.commit(write("k"), write("k", agent="b"))
    early_backup = first.back_up()
    first.erase()
    written_at = first.commit(write("k"), write("k", agent="b"))
    late_backup = first.back_up()
    second = world.restore(early_backup, first.export())
    second.erase(agent="b")

    third = world.restore(late_backup, first.export(), second.export())
    assert not third.is_erased(written_at)
    assert third.is_erased(written_at, agent="b")
    world.restore(late_backup, second.export())
    assert ["is missing or ends before the backup" in line for line in world.warnings] == [True]


def test_point_in_time_recovery_to_before_an_earlier_restore(world):
    first = world.new()
    first.commit(write("k"))
    first.commit(write("k"))
    second = world.restore(first.back_up())
    second.commit(write("k"))
    backup = second.back_up()
    second.erase("k")
    third = world.restore(backup, second.export(), at=1)
    assert third.is_erased(1)
    assert [(each.cluster_id, each.commit_ts) for each in third.store.origin.ancestors] == [
        ("first", 1)
    ]


def test_log_that_does_not_continue_from_the_backup_is_rejected(world):
    first, other = world.new(), world.new("other")
    first.commit(write("k"))
    early = first.export()
    first.commit(write("k"))
    backup = first.back_up()
    first.erase("k")
    first.commit(write("k"))
    for operation in (write("k"), write("k"), write("k"), system_operation(Erasure())):
        other.commit(operation)
    whole = first.export()
    invalid = replace(whole, erasures=(replace(whole.erasures[0], agent="a\x00"),))
    for log, fault in (
        ([other.export()], "is of cluster other, which shares no history"),
        ([early], "ends before the backup"),
        ([early, first.export(after=3)], "has a gap after commit 2"),
        ([invalid], "the erasure at commit_ts 3 cannot be repeated"),
    ):
        with pytest.raises(RecoveryError, match=fault):
            world.restore(backup, *log)
        assert not world.target.exists()

    # What precedes the backup may have expired, and other clusters do no harm.
    world.restore(backup, first.export(after=2), other.export())
    assert world.restored.cluster.erasures.count == 1
    assert ["unrelated cluster other" in line for line in world.warnings] == [True]


def rows_of(cluster, point):
    """The agents, each key at every commit up to a point, and its latest value."""
    with cluster.store.view() as view:
        rows = [
            (agent, key, at, row and (row.value, row.erased and at is not None))
            for agent in "abc"
            for key in ("k", "kept", ATTRIBUTES)
            for at in (*range(1, point + 1), None)
            for row in [view.get("default", agent, key, at)]
        ]
    return cluster.agents(), rows


@pytest.mark.parametrize("is_finished", [True, False])
def test_point_before_erasures_is_as_if_an_earlier_backup_had_been_restored(world, is_finished):
    first = world.new()
    tag = AttributesUpdate(set=(("user", "ann"),))
    for agent in "ac":
        first.commit(write("k", agent=agent, ttl_us=DAY_US), write("kept", agent=agent))
        first.commit(system_operation(tag, agent=agent))
    first.erase("kept", agent="c")
    point = first.commit(system_operation(Fork("a", 4), agent="b"))
    earlier = first.back_up()
    first.commit(write("k", b"2"), write("kept", b'"a mistake"'), write("k", agent="later"))
    first.erase(agent="b")
    first.erase("k")
    first.erase(agent="later")
    erasure = [system_operation(record, agent="c") for record in (Erasure(), Removal())]
    first.commit(*erasure, finish=is_finished)

    expected = world.restore(earlier, first.export())
    restored = world.restore(first.back_up(), at=point)
    assert rows_of(restored, point) == rows_of(expected, point)
    assert [restored.is_erased(point, key) for key in ("k", "kept")] == [True, False]
    assert restored.store.head.erased[0] == expected.store.head.erased[0]
    assert world.warnings == [
        "the backup has 4 erasure(s) after this point. Their values stay erased"
    ]


def prune(cluster, agent):
    """Rewrites the live value and erases what is older, as the saver of 0.13.0 does."""
    start = cluster.commit(write("k", agent=agent))
    erasure = system_operation(Erasure(before=start), agent=agent)
    cluster.commit(erasure, metadata=Metadata(reason=AFTER_REWRITE))
    return start


def test_pruned_thread_is_named_instead_of_emptied(world):
    first = world.new()
    point = first.commit(write("k"), write("k", agent="forgotten"))
    before = first.back_up()
    rewritten = prune(first, "a")
    for agent in ("forgotten", "later"):
        prune(first, agent)
    first.erase(agent="forgotten")

    second = world.restore(before, first.export())
    assert [second.is_erased(point, agent=name) for name in ("a", "forgotten")] == [False, True]
    assert world.warnings.pop().endswith("had been deleted:\n  default/a")

    assert world.restore(first.back_up(), first.export(), at=point).is_erased(point)
    assert world.restored.emptied == ["default/a"]

    third = world.restore(first.back_up(), at=rewritten)
    assert [third.is_erased(at) for at in (point, rewritten)] == [True, False]
    assert "default/a" not in world.restored.emptied


def compact_session(cluster, agent):
    """Replaces the item "k" with a summary and erases it, as an OpenAI session of 0.13.0 does."""
    metadata = Metadata("openai-agents", "session compacted")
    summary = write("summary", agent=agent)
    compacted_at = cluster.commit(delete("k", agent=agent), summary, metadata=metadata)
    erasure = system_operation(Erasure("k", before=compacted_at), agent=agent)
    cluster.commit(erasure, metadata=metadata)
    return compacted_at


def test_compacted_session_is_named_instead_of_emptied(world):
    first = world.new()
    point = first.commit(write("k"), write("k", agent="forgotten"))
    before = first.back_up()
    compacted_at = compact_session(first, "a")
    compact_session(first, "forgotten")
    first.erase(agent="forgotten")

    second = world.restore(before, first.export())
    assert [second.is_erased(point, agent=name) for name in ("a", "forgotten")] == [False, True]
    assert world.warnings.pop().endswith("had been deleted:\n  default/a")

    assert world.restore(first.back_up(), first.export(), at=point).is_erased(point)
    assert world.restored.emptied == ["default/a"]

    assert world.restore(first.back_up(), at=compacted_at).is_erased(point)
    assert world.restored.emptied == []


def test_command_fails_if_it_empties_a_pruned_thread(world):
    first = world.new()
    point = first.commit(write("k"))
    rewritten = prune(first, "a")
    command = [sys.executable, "-m", "statehouse_server", "restore", str(first.back_up())]
    for at, code in ((point, 1), (rewritten, 0)):
        options = ["--no-erasures", "--data", str(world.path()), "--at", str(at)]
        done = forking.run([*command, *options], capture_output=True, text=True)
        assert (done.returncode, done.stderr.endswith("\n  default/a\n")) == (code, bool(code))
