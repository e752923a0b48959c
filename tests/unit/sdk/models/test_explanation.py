"""Formatting explanations as trees, and system records as lines."""

from dataclasses import replace

from statehouse.models.events import (
    CursorChange,
    ForkChange,
    LabelChange,
    Metadata,
    Operation,
    Read,
    ReplayEvent,
    format_event_pretty,
    format_event_verbose,
)
from statehouse.models.explanation import ExplainedCommit, Explanation
from statehouse.models.state import datetime_of_us


def commit(commit_ts, *reads, key="goal", value=1, version=3, distance=0, **metadata):
    return ExplainedCommit(
        commit_ts,
        datetime_of_us(1_700_000_000_000_000),
        f"t{commit_ts}",
        Metadata(**metadata),
        (Operation(key, value, version, namespace="n", agent_id="a"),),
        reads,
        distance,
    )


def explanation_of(*commits, truncated=False):
    by_number = {commit.commit_ts: commit for commit in commits}
    root = commits[0] if commits else None
    return Explanation("n", "a", "goal", root, by_number, truncated, 90)


def read(key, version, commit_ts):
    return Read("n", "a", key, version, commit_ts)


EXPLANATION = explanation_of(
    commit(
        9,
        read("plan", 2, 7),
        read("stock", 1, 7),
        read("gone", 0, 0),
        actor="navigator",
        reason="shortest\nway",
        caused_by=(8, 5),
    ),
    commit(8, read("plan", 1, 5), key="plan", run_id="run-1", tool_call_id="call-2"),
    commit(7, key="plan", version=2, value="new"),
    commit(5, key="plan", version=1, value="old"),
)


def test_a_tree_shows_causes_and_reads_and_each_commit_once():
    assert EXPLANATION.tree() == [
        "a/goal was set by commit 9  2023-11-14 22:13:20Z  navigator: shortest\\nway",
        "│  wrote a/goal v3 = 1",
        "├─ caused by commit 8  2023-11-14 22:13:20Z  run=run-1  tool=call-2",
        "│  │  wrote a/plan v3 = 1",
        '│  └─ read a/plan v1 = "old"',
        "│        set by commit 5  2023-11-14 22:13:20Z",
        "├─ caused by commit 5 (above)",
        '│     wrote a/plan v1 = "old"',
        '├─ read a/plan v2 = "new"',
        "│     and a/stock v1",
        "│     set by commit 7  2023-11-14 22:13:20Z",
        "└─ read a/gone (absent)",
    ]


def test_only_the_explained_key_is_shown_as_null():
    root = commit(9, value=None, caused_by=(8,))
    omitted = replace(commit(8), operations=(Operation("goal", None, 1, agent_id="other"),))
    assert [line.partition("wrote ")[2] for line in explanation_of(root, omitted).tree()[1::2]] == [
        "a/goal v3 = null",
        "other/goal v1",
    ]


def test_omitted_commits_are_reported():
    truncated = explanation_of(commit(9, caused_by=(8,)), truncated=True)
    assert truncated.tree()[2:] == [
        "└─ caused by commit 8 (omitted)",
        "... and earlier commits: set a higher limit to see them",
    ]


def test_a_key_never_written_has_nothing_to_explain():
    empty = explanation_of()
    assert empty.root is None
    assert empty.tree() == ["a/goal was not written by commit 90"]


def test_a_long_chain_of_causes_is_shown():
    links = [commit(number, caused_by=(number - 1,)) for number in range(1500, 1, -1)]
    assert len(explanation_of(*links, commit(1)).tree()) == 2 * 1500


def test_large_commit_shows_only_some_keys():
    operations = tuple(Operation(f"k{index}", None, 1, agent_id="a") for index in range(9))
    root = commit(9)
    root = ExplainedCommit(
        9, root.committed_at, "t", Metadata(), (*operations, *root.operations), (), 0
    )
    assert [line.strip() for line in explanation_of(root).tree()[1:]] == [
        "wrote a/goal v3 = 1",
        *(f"wrote a/k{index} v1" for index in range(3)),
        "and 6 more",
    ]


def test_causes_and_reads_can_be_walked():
    assert [commit.commit_ts for commit in EXPLANATION.causes_of(9)] == [8, 5]
    assert [
        (read.key, writer.commit_ts if writer else None) for read, writer in EXPLANATION.reads_of(9)
    ] == [
        ("plan", 7),
        ("stock", 7),
        ("gone", None),
    ]
    assert EXPLANATION.causes_of(EXPLANATION.commits[7]) == []
    result = EXPLANATION.to_dict()
    assert [commit["commit_ts"] for commit in result["commits"]] == [9, 8, 7, 5]
    assert result["commits"][0]["reads"][0]["key"] == "plan"


def test_system_records_have_their_own_lines():
    changes = [
        LabelChange("then", 5),
        LabelChange("then", 0),
        ForkChange("parent", 4),
        CursorChange("mailer", 9),
        CursorChange("mailer", 0, deleted=True),
    ]
    event = ReplayEvent(
        "t", 9, [Operation("", None, 1, agent_id="a", system_change=change) for change in changes]
    )
    assert [line.partition("SYSTEM")[2].strip() for line in format_event_pretty(event)] == [
        "label then -> commit 5",
        "label then deleted",
        "fork of parent at commit 4",
        "cursor mailer -> 9",
        "cursor mailer deleted",
    ]
    assert all("txn=t" in line for line in format_event_verbose(event))
    assert event.operations[0].to_dict() == {
        "system_change": {"kind": "label", "name": "then", "commit_ts": 5},
        "version": 1,
    }
