"""A store with a damaged write-ahead log opens in a state that it once had, or not at all."""

import os
import shutil
from contextlib import closing
from itertools import pairwise

import pytest
from statehouse_server.core.keys import Table
from statehouse_server.storage.database import Database
from statehouse_server.storage.files import loader
from statehouse_server.storage.gaps import has_gap
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError

from tests.oracle.writing import START_US, write
from tests.unit.storage.entry_log import Log


def open_store(directory):
    return StateStore(directory, now_us=lambda: START_US)


def rows_of(store):
    return [list(store._database.forward(table, b"", b"")) for table in Table]


def logs_of(directory):
    return [log for log in sorted(directory.glob("db-1/*.log")) if log.stat().st_size]


def zero(path, start, end):
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(end - start))


DAMAGES = {
    "deleted": lambda log, _boundary: log.unlink(),
    "emptied": lambda log, _boundary: os.truncate(log, 0),
    "cut between records": os.truncate,
    "cut in a record": lambda log, boundary: os.truncate(log, boundary + 20),
    "zeroed": lambda log, _boundary: zero(log, 0, log.stat().st_size),
    "zeroed from a record on": lambda log, boundary: zero(log, boundary, log.stat().st_size),
}


@pytest.fixture(scope="module")
def crashes(tmp_path_factory):
    """Two copies of a store with three logs, of which the second has no commit.

    Returns their parent, each state by its index, and a boundary of two records in each log.
    """
    root, states, ends = tmp_path_factory.mktemp("crashes"), {}, [0]
    with closing(open_store(root / "state")) as store:
        log = Log(store)
        log.commit(write("flushed"))
        store._database.flush()
        states[store.position().index] = rows_of(store)
        for key in "abcdef":
            if key in "cd":
                log.entry([], configuration=key.encode())
            else:
                log.commit(write(key))
            states[store.position().index] = rows_of(store)
            ends.append(logs_of(root / "state")[0].stat().st_size)
        shutil.copytree(root / "state", root / "unsynced")
        store.sync()
        shutil.copytree(root / "state", root / "synced")
    for name in ("unsynced", "synced"):
        split_log(*logs_of(root / name), ends[::2])
    return root, states, [ends[first + 1] - ends[first] for first in (0, 2, 4)]


def split_log(log, offsets):
    """Gives the files that a crash leaves while flushes are behind."""
    content = log.read_bytes()
    for number, (start, end) in enumerate(pairwise(offsets)):
        log.with_stem(f"{int(log.stem) + 100 * number:06}").write_bytes(content[start:end])


def damaged(crashes, name, directory, number, damage):
    root, _, boundaries = crashes
    shutil.copytree(root / name, directory)
    assert len(logs_of(directory)) == 3
    DAMAGES[damage](logs_of(directory)[number], boundaries[number])
    return directory


@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("damage", DAMAGES)
def test_the_state_before_the_damage_opens(crashes, tmp_path, number, damage):
    """The Raft log has the rest. A power failure can cause the same damage."""
    directory = damaged(crashes, "unsynced", tmp_path / "state", number, damage)
    index = 1 + 2 * number + ("record" in damage)
    with closing(open_store(directory)) as store:
        assert store.position().index == index
        assert rows_of(store) == crashes[1][index]


@pytest.mark.parametrize("number", range(3))
@pytest.mark.parametrize("damage", DAMAGES)
def test_the_loss_of_what_the_raft_log_may_lack_is_refused(crashes, tmp_path, number, damage):
    directory = damaged(crashes, "synced", tmp_path / "state", number, damage)
    for _ in range(2):
        with pytest.raises(StoreOpenError, match=r"was durable before: .*restore a backup"):
            open_store(directory)


def test_a_refused_store_opens_once_its_log_is_back(crashes, tmp_path):
    root, states, _ = crashes
    directory = damaged(crashes, "synced", tmp_path / "state", 0, "deleted")
    with pytest.raises(StoreOpenError):
        open_store(directory)
    shutil.copy(logs_of(root / "synced")[0], directory / "db-1")
    with closing(open_store(directory)) as store:
        assert rows_of(store) == states[max(states)]


def test_examining_reports_the_state_before_the_gap_and_deletes_nothing(crashes, tmp_path):
    directory = damaged(crashes, "unsynced", tmp_path / "state", 1, "deleted")
    logs = logs_of(directory)
    (tmp_path / "scratch").mkdir()
    assert loader.examine(directory, tmp_path / "scratch")[0].index == 3
    assert logs_of(directory) == logs


def test_rows_of_a_release_that_did_not_count_them_are_no_gap(tmp_path):
    database = Database(tmp_path / "db", create=True)
    database.write([(Table.META, b"key", b"counted")], [])
    database.flush()
    database._tables[Table.META].put(b"key", b"not counted")
    shutil.copytree(tmp_path / "db", tmp_path / "crashed")
    database.release()
    assert not has_gap(tmp_path / "crashed")
