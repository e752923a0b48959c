from datetime import UTC, datetime

from statehouse.console.provenance import list_causes
from statehouse.models import ExplainedCommit, Explanation, Metadata, Read

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


def commit(number, *read, caused_by=()):
    reads = tuple(Read("default", "a", f"k{ts}", 1, ts) for ts in read)
    return ExplainedCommit(
        number, NOON, "t", Metadata(caused_by=caused_by), (), reads, distance=9 - number
    )


def explanation(*commits):
    by_commit_ts = {entry.commit_ts: entry for entry in commits}
    return Explanation("default", "a", "k", commits[0] if commits else None, by_commit_ts, False, 9)


def test_lists_every_relation_to_a_commit():
    entries = list_causes(explanation(commit(5, 4, 3, caused_by=(4,)), commit(4, 3), commit(3)))
    rows = [
        (entry.commit.commit_ts, entry.depth, entry.relation, entry.is_repeated)
        for entry in entries
    ]
    assert rows == [
        (5, 0, "", False),
        (4, 1, "caused by, read k4 v1", False),
        (3, 2, "read k3 v1", False),
        (3, 1, "read k3 v1", False),
    ]


def test_depth_is_limited_to_two():
    entries = list_causes(explanation(commit(5, 4), commit(4, 3), commit(3, 2), commit(2)))
    assert [entry.commit.commit_ts for entry in entries] == [5, 4, 3]


def test_missing_key_has_no_entries():
    assert list_causes(explanation()) == []


def test_redacted_read_is_labelled():
    hidden = Read("default", "hidden", "hidden", 0, 4)
    root = ExplainedCommit(5, NOON, "t", Metadata(), (), (hidden,), distance=0)
    assert [entry.relation for entry in list_causes(explanation(root, commit(4)))] == [
        "",
        "read a redacted key",
    ]
