import multiprocessing
import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.checkers import traffic
from tests.checkers.history import (
    FAILED,
    OK,
    UNKNOWN,
    Commit,
    Get,
    MalformedHistory,
    Progress,
    Recorder,
    Row,
    Write,
    now_ns,
    read_history,
    validate,
    write_history,
)
from tests.helpers.waiting import TIMEOUT_S


def commit(txn_id="t1", client="c", called=10, returned=20, **other):
    fields = {"outcome": OK, "commit_ts": 1, "writes": (Write("k", "v"),), **other}
    return Commit(
        client=client, called_at_ns=called, returned_at_ns=returned, txn_id=txn_id, **fields
    )


def test_every_kind_of_operation_round_trips_through_a_file(tmp_path):
    run = traffic.make(random.Random(1), traffic.Traffic(operations=400))
    kinds = {(type(op).__name__, op.outcome) for op in run.history}
    assert len(kinds) == 6, kinds
    write_history(tmp_path / "history", run.history)
    assert read_history([tmp_path / "history"]) == run.history


def record_three(path: str, client: str) -> None:
    recorder = Recorder(Path(path))
    for number in range(3):
        called = now_ns()
        recorder.add(commit(f"{client}{number}", client, called, now_ns()))
    recorder.close()


def test_progress_counts_operations_and_successes_incrementally(tmp_path):
    progress = Progress(tmp_path)
    with (tmp_path / "history-a.jsonl").open("ab") as file:
        for _ in range(2):
            write_history(tmp_path / "one", [commit(), commit("t2", outcome=FAILED)])
            file.write((tmp_path / "one").read_bytes() + b'{"outcome":"ok"')
            file.flush()
            progress.refresh()
            file.write(b"}\n")
    assert (progress.operations, progress.successes) == (5, 3)
    assert progress.refresh().operations == 6


def test_histories_of_several_processes_share_one_clock(tmp_path):
    spawn = multiprocessing.get_context("spawn")
    before = now_ns()
    for client in ("a", "b"):
        process = spawn.Process(target=record_three, args=(str(tmp_path / client), client))
        process.start()
        process.join(TIMEOUT_S)
        assert process.exitcode == 0
    history = read_history(sorted(tmp_path.iterdir()))
    validate(history)
    assert len(history) == 6
    times = [time for op in history for time in (op.called_at_ns, op.returned_at_ns)]
    all_times = [before, *times, now_ns()]
    assert all_times == sorted(all_times)


def test_commit_recorded_twice_keeps_its_last_outcome(tmp_path):
    recorder = Recorder(tmp_path / "history")
    sent = commit(outcome=UNKNOWN, returned=None, commit_ts=0)
    recorder.add(sent)
    recorder.add(commit("t2", "d", returned=None, outcome=UNKNOWN))
    recorder.add(commit())
    recorder.close()
    assert [op.outcome for op in read_history([tmp_path / "history"])] == [UNKNOWN, OK]


def test_torn_last_line_is_ignored(tmp_path):
    path = tmp_path / "history"
    write_history(path, [commit(), commit("t2", called=30, returned=40)])
    path.write_bytes(path.read_bytes()[:-5])
    assert read_history([path]) == [commit()]


def test_corrupt_line_is_reported_with_its_location(tmp_path):
    path = tmp_path / "history"
    path.write_bytes(b'{"kind":"commit"}\n')
    with pytest.raises(MalformedHistory, match=r"history:1: .*txn_id"):
        read_history([path])


GET = Get(
    client="c",
    called_at_ns=10,
    returned_at_ns=20,
    outcome=OK,
    keys=("k",),
    rows=(Row("k", 1, "v", 1),),
)


@pytest.mark.parametrize(
    "history",
    [
        [],
        [commit(), commit("t2", called=20, returned=20)],
        [commit(), commit("t2", client="d")],
        [commit(versions=(1,)), replace(GET, client="d")],
        [commit(outcome=UNKNOWN, returned=None), commit("t2", called=11)],
        [commit(outcome=UNKNOWN, returned=15), commit("t2", called=15)],
        [commit(outcome=FAILED, commit_ts=0)],
    ],
)
def test_histories_of_sequential_clients_are_valid(history):
    validate(history)


@pytest.mark.parametrize(
    ("history", "message"),
    [
        ([commit(), commit("t2", called=19)], "operation 1: its client was still busy"),
        ([commit(returned=None)], "no return time"),
        ([replace(GET, returned_at_ns=None)], "no return time"),
        ([commit(outcome=FAILED, returned=None)], "no return time"),
        ([commit(called=21)], "returned before it was called"),
        ([commit(commit_ts=0)], "has no commit_ts"),
        ([commit(versions=(1, 2))], "one version for each write"),
        ([commit(), commit(client="d")], "txn_id was used before"),
        ([replace(GET, rows=())], "rows do not match its keys"),
        ([replace(GET, keys=("other",))], "rows do not match its keys"),
        (
            [commit(outcome=UNKNOWN, returned=15), commit("t2", called=14)],
            "its client was still busy",
        ),
    ],
)
def test_impossible_histories_are_rejected(history, message):
    with pytest.raises(MalformedHistory, match=message):
        validate(history)
