"""The tombstone range cache never hides a key that has a value."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from statehouse_server.storage.mvcc.tombstone_ranges import TombstoneRangeCache

KEYS = [bytes([number]) for number in range(1, 12)]
STEPS = st.lists(st.tuples(st.sampled_from(["put", "delete", "look"]), st.sampled_from(KEYS)))


def seek(gaps, live, key):
    """Finds the next live key as a scan does, and caches the gap before it."""
    writes = gaps.writes
    begin, end = gaps.around(key) or (key, key + b"\0")
    next_live = min((live_key for live_key in live if live_key >= end), default=None)
    gaps.add(begin, next_live or b"\xff", writes)
    assert next_live == min((live_key for live_key in live if live_key > key), default=None)


def seek_backward(gaps, live, key):
    writes = gaps.writes
    begin, end = gaps.around(key) or (key, key + b"\0")
    next_live = max((live_key for live_key in live if live_key <= begin), default=None)
    gaps.add(next_live or b"\0", end, writes)
    assert next_live == max((live_key for live_key in live if live_key < key), default=None)


@given(STEPS)
def test_next_live_key_is_found_regardless_of_cached_gaps(steps):
    gaps, live = TombstoneRangeCache(), set()
    for step, key in steps:
        if step == "put":
            live.add(key)
            gaps.fill([key])
        elif step == "delete":
            live.discard(key)
        elif key not in live:
            seek(gaps, live, key)
            seek_backward(gaps, live, key)


def test_gap_is_discarded_after_a_concurrent_write_into_it():
    gaps = TombstoneRangeCache()
    before = gaps.writes
    gaps.fill([b"c"])
    gaps.add(b"a", b"d", before)
    assert gaps.around(b"b") is None
    gaps.add(b"a", b"c", before)
    assert gaps.around(b"b") == (b"a", b"c")


def test_number_of_gaps_is_bounded(monkeypatch):
    monkeypatch.setattr("statehouse_server.storage.mvcc.tombstone_ranges._GAPS_MAX", 2)
    gaps = TombstoneRangeCache()
    for begin in (b"a", b"c", b"e"):
        gaps.add(begin, begin + b"\xff", 0)
    assert [gaps.around(key + b"a") is None for key in (b"a", b"c", b"e")] == [True, False, False]
