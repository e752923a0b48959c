"""Members of a cluster of 0.1.0 that stopped at different places come to the same rows.

What 0.1.0 had applied is migrated, the rest is applied by this release from the log, by the rules
of then. tests/data/0.1.0/members.tar.xz holds the stores of five members and their log: 83 entries
with forks of forks, marks on agents that were never written to, retries and expired receipts.
"""

from __future__ import annotations

import itertools
import os
import shutil
import tarfile
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core import codec
from statehouse_server.core.keys import META_STATE, Table
from statehouse_server.core.model import Committed, Rejected
from statehouse_server.storage.database import Database
from statehouse_server.storage.files import migration
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError

MEMBERS = Path(__file__).resolve().parents[1] / "data" / "0.1.0" / "members.tar.xz"


@pytest.fixture
def members(tmp_path):
    with tarfile.open(MEMBERS) as packed:
        packed.extractall(tmp_path, filter="data")
    return tmp_path


def rows_of(store):
    """All rows of a store, but for the words of refusals: they may differ between releases."""
    rows = {(t.name, key): row for t in Table for key, row in store._database.forward(t, b"", b"")}
    for place, row in rows.items():
        if place[0] == "RECEIPTS":
            receipts = codec.decode_receipts(row)
            rows[place] = (
                receipts.committed,
                {
                    sequence: (asked, Rejected(answer.reason, "", answer.conflicts))
                    for sequence, (asked, answer) in receipts.refused.items()
                },
            )
        elif place == ("META", META_STATE):
            rows[place] = codec.decode_state(row)
    return rows


def rows_after_the_log(home, log):
    """Opens a member's store, which migrates it, applies what it lacks, and returns its rows."""
    with closing(StateStore(home, now_us=lambda: 0)) as store:
        for index in range(store.position().index + 1, len(log) + 2):
            store.apply([Entry(index, 1, log[index - 2])], Position(index, 1), None)
        return rows_of(store)


def test_members_that_stopped_at_different_places_come_to_the_same_rows(members):
    log = msgspec.msgpack.decode((members / "log").read_bytes())
    homes = sorted(members.glob("applied-*"), key=lambda home: int(home.name.split("-")[1]))
    *others, complete = [rows_after_the_log(home, log) for home in homes]
    assert len(others) == 4
    assert len(complete) > 800
    for home, rows in zip(homes, others, strict=False):
        different = {
            place for place in rows.keys() | complete if rows.get(place) != complete.get(place)
        }
        assert different == set(), f"{home.name}: {sorted(different)[:5]}"


def test_a_migration_that_is_broken_off_anywhere_is_finished_by_the_next_start(
    members, tmp_path, monkeypatch
):
    monkeypatch.setattr(migration, "_ROWS_A_WRITE", 64)
    source = sorted(members.glob("applied-*"))[-1]
    shutil.copytree(source, tmp_path / "whole")
    expected = rows_after_the_log(tmp_path / "whole", [])
    write, writes = Database.write, 0
    shutil.copytree(source, tmp_path / "broken")

    def break_off(database, puts, deletes):
        nonlocal writes
        writes -= 1
        if not writes:
            raise KeyboardInterrupt
        write(database, puts, deletes)

    monkeypatch.setattr(Database, "write", break_off)
    for steps in itertools.count(1):
        writes = steps
        try:
            StateStore(tmp_path / "broken", now_us=lambda: 0).close()
            break
        except KeyboardInterrupt:
            continue
    assert steps > 5
    assert rows_after_the_log(tmp_path / "broken", []) == expected


def test_who_asks_again_after_the_upgrade_gets_the_first_answer(members):
    log = msgspec.msgpack.decode((members / "log").read_bytes())
    home = sorted(members.glob("applied-*"))[-1]
    with closing(StateStore(home, now_us=lambda: 0)) as store:
        asked = [one for entry in log[-40:] for one in codec.decode_group(entry).submissions]
        head = store.head
        last = store.position().index
        answers = store.apply([Entry(last + 1, 2, store.group(asked))], Position(last + 1, 2), None)
        committed = [answer for answer in answers[0] if isinstance(answer, Committed)]
        assert len(committed) > 20
        assert store.head.commit_ts == head.commit_ts, "a retry was committed a second time"


@pytest.mark.parametrize("lost_bytes", [5, 60])
def test_a_list_of_files_that_a_power_cut_has_torn_is_looked_through_first(members, lost_bytes):
    home = sorted(members.glob("applied-*"))[-1]
    (manifest,) = home.glob("db-1/MANIFEST-*")
    os.truncate(manifest, manifest.stat().st_size - lost_bytes)
    if lost_bytes == 5:
        assert len(rows_after_the_log(home, [])) > 800
    else:
        with pytest.raises(StoreOpenError, match="84 was durable before"):
            rows_after_the_log(home, [])
