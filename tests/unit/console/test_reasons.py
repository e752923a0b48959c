from datetime import UTC, datetime

from statehouse.console.provenance import reasons

from statehouse import ExplainedCommit, Explanation, Metadata, Read

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


def commit(number, *read, caused_by=()):
    reads = tuple(Read("default", "a", f"k{one}", 1, one) for one in read)
    return ExplainedCommit(
        number, NOON, "t", Metadata(caused_by=caused_by), (), reads, distance=9 - number
    )


def why(*commits):
    known = {one.commit_ts: one for one in commits}
    return Explanation("default", "a", "k", commits[0] if commits else None, known, False, 9)


def test_each_commit_is_told_once_with_all_ways_that_lead_to_it():
    found = reasons(why(commit(5, 4, 3, caused_by=(4,)), commit(4, 3), commit(3)))
    told = [(one.commit.commit_ts, one.depth, one.how, one.is_repeated) for one in found]
    assert told == [
        (5, 0, "", False),
        (4, 1, "caused by, read k4 v1", False),
        (3, 2, "read k3 v1", False),
        (3, 1, "read k3 v1", False),
    ]


def test_it_goes_two_steps_back():
    found = reasons(why(commit(5, 4), commit(4, 3), commit(3, 2), commit(2)))
    assert [one.commit.commit_ts for one in found] == [5, 4, 3]


def test_a_key_that_nobody_wrote_has_no_reasons():
    assert reasons(why()) == []


def test_a_hidden_read_is_told_as_one():
    hidden = Read("default", "hidden", "hidden", 0, 4)
    root = ExplainedCommit(5, NOON, "t", Metadata(), (), (hidden,), distance=0)
    assert [one.how for one in reasons(why(root, commit(4)))] == ["", "read what you may not see"]
