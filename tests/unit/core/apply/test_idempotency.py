"""Each user commits at most once per idempotency key, and holds a bounded number of keys."""

from itertools import count

import pytest
from statehouse_server.core import limits
from statehouse_server.core.apply.idempotency import IdempotencyKeys, key_digest
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table
from statehouse_server.core.model import IdempotencyKey

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import START_US, entry_body, submission, transaction, write

LATER_US = START_US + limits.IDEMPOTENCY_WINDOW_US + 1
_clients = count(1)


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(limits, "USER_IDEMPOTENCY_KEYS_MAX", 3)
    return MemoryStore()


def keyed(key, value=b"1", *, user="ada", is_limited=True):
    txn = transaction(write("k", value), client=next(_clients), sequence=1)
    idempotency_key = IdempotencyKey(key_digest("default", key), is_limited)
    return submission(txn, born_at=2**32, user=user, idempotency_key=idempotency_key)


def send(store, *submissions, at_us=START_US):
    return store.apply(entry_body(*submissions, at_us=at_us))[0]


def test_repeats_in_the_same_log_entry_are_recognized(store):
    first, same, different, other_user = send(
        store, keyed("a"), keyed("a"), keyed("a", b"2"), keyed("a", user="bob")
    )
    assert (first.is_duplicate, same.is_duplicate, same.commit_ts) == (False, True, 1)
    assert (different.reason, different.earliest) == (Reason.IDEMPOTENCY_KEY_REUSED, 1)
    assert (other_user.is_duplicate, other_user.commit_ts) == (False, 2)


def test_nothing_stored_for_a_key_depends_on_a_value(store):
    other = MemoryStore()
    send(store, keyed("a", b"1234"))
    send(other, keyed("a", b"9999"))
    assert store.rows.tables[Table.IDEMPOTENCY_KEYS] == other.rows.tables[Table.IDEMPOTENCY_KEYS]
    before = {table: dict(rows) for table, rows in store.rows.tables.items()}
    send(store, keyed("a", b"1234"), keyed("a", b"5678"))
    assert store.rows.tables == before


def test_user_at_the_limit_gets_repeats_but_no_new_key_until_the_oldest_is_old(store):
    send(store, *map(keyed, "abc"))
    new, repeat, other_user = send(store, keyed("d"), keyed("a"), keyed("d", user="bob"))
    assert (new.reason, repeat.commit_ts, other_user.commit_ts) == (Reason.OVERLOADED, 1, 4)
    results = send(store, *map(keyed, "adba"), at_us=LATER_US)
    assert [result.commit_ts for result in results] == [1, 5, 2, 6]


def test_unlimited_user_keeps_recent_keys_and_returns_to_the_limit(store):
    send(store, *[keyed(key, is_limited=False) for key in "abcde"])
    assert send(store, keyed("a"))[0].is_duplicate
    send(store, *[keyed(key, is_limited=False) for key in "fgh"], at_us=LATER_US)
    assert store.count(Table.IDEMPOTENCY_KEYS) == 2 * 3 + 1


@pytest.mark.parametrize("kept", range(4))
def test_rolling_back_leaves_the_rows_of_the_earlier_commits(store, kept):
    earlier = MemoryStore()
    send(earlier, *map(keyed, "abc"[:kept]))
    send(store, *map(keyed, "abc"))
    keys, changes = IdempotencyKeys(store.rows), ([], [])
    keys.roll_back("ada", kept)
    keys.add_rows(*changes)
    store.rows.write(*changes)
    assert store.rows.tables[Table.IDEMPOTENCY_KEYS] == earlier.rows.tables[Table.IDEMPOTENCY_KEYS]
