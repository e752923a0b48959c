"""Key encoding is injective and order-preserving for all names."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_server.core import keys
from statehouse_server.core.errors import InvariantViolation
from statehouse_server.core.keys import Table

tricky_text = st.text(st.sampled_from("\x00\x01\xffa:/é\U0001f600"), max_size=4)
names = st.tuples(tricky_text, tricky_text, tricky_text)
numbers = st.integers(1, 2**63 - 1)


def in_bytes(name):
    return tuple(part.encode() for part in name)


@given(names)
def test_names_round_trip(name):
    assert keys.names(keys.latest_key(*name)) == name


@given(names, names)
def test_keys_sort_like_their_names(first, other):
    assert (keys.latest_key(*first) < keys.latest_key(*other)) == (
        in_bytes(first) < in_bytes(other)
    )


@given(names, names)
def test_no_key_is_a_prefix_of_another(first, other):
    if first != other:
        assert not keys.latest_key(*first).startswith(keys.latest_key(*other))


@pytest.mark.parametrize(
    ("first", "other"),
    [
        (("n", "a:b", "c"), ("n", "a", "b:c")),
        (("n", "a\x00b", "c"), ("n", "a", "b\x00c")),
        (("n", "a\x00", "c"), ("n", "a", "\x00c")),
        (("n", "a", "b\x00\x01"), ("n", "a\x00\x01b", "")),
    ],
)
def test_names_with_separators_do_not_collide(first, other):
    assert keys.latest_key(*first) != keys.latest_key(*other)


@given(tricky_text, tricky_text, tricky_text, tricky_text)
def test_prefix_matches_exactly_the_names_that_start_with_it(namespace, agent, name, key_prefix):
    prefix = keys.agent_key(namespace, agent) + keys.escaped(key_prefix)
    key = keys.latest_key(namespace, agent, name)
    assert key.startswith(prefix) == name.startswith(key_prefix)


@given(tricky_text, tricky_text, tricky_text)
def test_last_name_decodes_on_its_own(namespace, agent, name):
    prefix_bytes = len(keys.agent_key(namespace, agent))
    assert keys.last_name(keys.latest_key(namespace, agent, name), prefix_bytes) == name


@given(names, numbers, numbers)
def test_record_key_suffix_round_trips(name, commit_ts, version):
    key = keys.record_key(keys.latest_key(*name), commit_ts, version)
    assert keys.decode_record_suffix(key) == (commit_ts, version)


@given(names, numbers, numbers, numbers, numbers)
def test_the_newest_record_comes_first(name, commit_ts, version, other_ts, other_version):
    prefix = keys.latest_key(*name)
    first, other = (commit_ts, version), (other_ts, other_version)
    assert (keys.record_key(prefix, *first) < keys.record_key(prefix, *other)) == (first > other)


@given(names, numbers, numbers)
def test_seeking_a_commit_finds_its_last_version(name, commit_ts, version):
    prefix = keys.latest_key(*name)
    assert keys.record_key(prefix, commit_ts) <= keys.record_key(prefix, commit_ts, version)


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1))
def test_numbers_are_ordered(first, other):
    assert (keys.u64(first) < keys.u64(other)) == (first < other)
    assert keys.number_of(keys.u64(first)) == first


def test_key_truncated_inside_a_name_is_corruption():
    with pytest.raises(InvariantViolation, match="inside a name"):
        keys.names(keys.latest_key("n", "a", "k")[:-1])


def test_table_names_never_change():
    assert [table.name for table in Table] == [
        *("META", "EVENTS", "RECORDS", "LATEST", "AGENT_EVENTS", "TIMES"),
        *("RESULTS", "RESULT_EXPIRIES", "SESSIONS", "AGENTS", "NAMESPACES"),
        *("FORKS", "RUNS", "CAUSES", "LIVE", "EXPIRIES", "LEASES", "GENERATIONS", "ERASURES"),
        *("TRIMMED", "PINS", "ATTRIBUTE_INDEX", "IDEMPOTENCY_KEYS", "TTLS"),
        *("PARTS", "UPLOADS"),
    ]
