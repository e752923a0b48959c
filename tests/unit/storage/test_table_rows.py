"""The engine's caches avoid reads and use bounded memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_server.core.codec import encode_latest
from statehouse_server.core.keys import Table, u64
from statehouse_server.storage import table_rows
from statehouse_server.storage.table_rows import (
    NEAR_COMMITS,
    LastVersions,
    MissingRowError,
    QueuedRows,
    rows_of,
)

from tests.oracle.memory_store import MemoryRows

OLD_VERSION, NEW_VERSION = (1, 1, 1, 5), (2, 9, 1, 7)


class NoRows:
    def get(self, table, key):
        return None


def test_written_version_is_cached():
    versions = LastVersions(NoRows())
    assert versions.get(b"k") is None
    versions.update({b"k": OLD_VERSION, b"other": OLD_VERSION})
    versions.update({b"k": NEW_VERSION})
    assert versions.get(b"k") == NEW_VERSION


def test_other_versions_come_from_the_database():
    rows = MemoryRows()
    rows.write([(Table.LATEST, b"k", encode_latest(*OLD_VERSION))], [])
    assert LastVersions(rows).get(b"k") == OLD_VERSION


def test_versions_that_are_read_stay_cached(monkeypatch):
    monkeypatch.setattr(table_rows, "VERSIONS_MAX", 4)
    versions = LastVersions(NoRows())
    versions.update({b"hot": OLD_VERSION, b"cold": OLD_VERSION})
    for number in range(20):
        versions.update({b"%d" % number: OLD_VERSION})
        assert versions.get(b"hot") == OLD_VERSION
    assert versions.get(b"cold") is None


def test_newer_version_replaces_the_cached_one(monkeypatch):
    monkeypatch.setattr(table_rows, "VERSIONS_MAX", 2)
    versions = LastVersions(NoRows())
    versions.update({b"k": OLD_VERSION, b"other": OLD_VERSION})
    versions.update({b"k": NEW_VERSION})
    assert versions.get(b"k") == NEW_VERSION


def test_a_queue_is_read_in_order_while_it_grows_and_shrinks():
    rows = MemoryRows()
    queue = QueuedRows(rows, Table.RESULT_EXPIRIES)
    assert queue.first(u64(0)) is None
    for number in range(100):
        rows.write([(Table.RESULT_EXPIRIES, u64(3 * number), b"%d" % number)], [])
    for number in range(100):
        assert queue.first(u64(3 * number - 2 if number else 0)) == (
            u64(3 * number),
            b"%d" % number,
        )
        rows.write([], [(Table.RESULT_EXPIRIES, u64(3 * number))])
    assert queue.first(u64(298)) is None
    rows.write([(Table.RESULT_EXPIRIES, u64(300), b"more")], [])
    assert queue.first(u64(298)) == (u64(300), b"more")


# -- Reading events by commit_ts


COMMITS = 200


class CountedRows(MemoryRows):
    """Tables that count their reads."""

    def __init__(self, commits):
        super().__init__()
        self.lookup_count = 0
        self.write([(Table.EVENTS, u64(commit_ts), row(commit_ts)) for commit_ts in commits], [])

    def get(self, table, key):
        self.lookup_count += 1
        return super().get(table, key)


def row(commit_ts):
    return b"event %d" % commit_ts


@pytest.mark.parametrize("newest_first", [False, True])
@given(
    requested=st.sets(st.integers(1, COMMITS)), missing=st.sets(st.integers(1, COMMITS), max_size=9)
)
def test_present_events_are_found_and_missing_ones_raise(newest_first, requested, missing):
    rows = CountedRows(set(range(1, COMMITS + 1)) - missing)
    numbers = sorted(requested, reverse=newest_first)
    actual = rows_of(rows, numbers, newest_first=newest_first)
    for commit_ts in numbers:
        if commit_ts in missing:
            with pytest.raises(MissingRowError, match=f"commit_ts {commit_ts} is not"):
                next(actual)
            return
        assert next(actual) == row(commit_ts)
    assert next(actual, None) is None


def test_nearby_events_are_reached_without_a_lookup():
    rows = CountedRows(range(1, COMMITS + 1))
    assert all(rows_of(rows, range(1, COMMITS + 1, 3), newest_first=False))
    assert rows.lookup_count == 1


def test_events_far_apart_are_looked_up():
    rows = CountedRows(range(1, COMMITS + 1))
    requested = range(1, COMMITS + 1, NEAR_COMMITS + 1)
    assert all(rows_of(rows, requested, newest_first=False))
    assert rows.lookup_count == len(requested)
