"""Tests of the bounded LRU entry cache."""

from statehouse_cluster.disk.entries import EntryCache, LogEntry


def entry(index: int, payload: bytes = b"x" * 744) -> LogEntry:
    """Return an entry that occupies 1,000 bytes of the cache, including overhead."""
    return LogEntry(payload, index, 1)


def test_evicts_least_recently_used():
    cache = EntryCache(3000)
    for index in (1, 2, 3):
        cache.put(entry(index))
    assert cache.get(1) == entry(1)
    cache.put(entry(4))
    assert [cache.get(index) for index in (1, 2, 3, 4)] == [entry(1), None, entry(3), entry(4)]
    assert cache._bytes == 3000


def test_put_replaces_entry_with_same_index():
    cache = EntryCache(3000)
    for payload in (b"", b"old", b"new"):
        cache.put(entry(1, payload))
    assert cache.get(1) == entry(1, b"new")
    assert cache._bytes == 256 + 3


def test_entry_larger_than_cache_is_not_kept():
    cache = EntryCache(2000)
    cache.put(entry(1))
    cache.put(entry(2, bytes(5000)))
    assert cache.get(2) is None
    assert cache._bytes == 0


def test_keep_evicts_entries_outside_range():
    cache = EntryCache(10_000)
    for index in range(1, 9):
        cache.put(entry(index))
    cache.keep(range(3, 6))
    assert [index for index in range(1, 9) if cache.get(index)] == [3, 4, 5]
    assert cache._bytes == 3000
