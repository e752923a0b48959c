"""Provenance: which version set each field of a value, and which commits caused a commit."""

from random import Random

import pytest
from statehouse_server.core.model import Kind, Metadata
from statehouse_server.storage.provenance import (
    CauseSearch,
    FieldOrigins,
    fields_of,
    json_equal,
    merge_source,
)

JSON = Kind.JSON.value


def field_origins(*values, kinds=None):
    """Returns each field of the last version, with the version (from 1) that set it."""
    numbered = [*zip(kinds or [JSON] * len(values), values, range(1, len(values) + 1), strict=True)]
    origins = FieldOrigins(*numbered[-1])
    for older in reversed(numbered[:-1]):
        origins.add_older(*older)
    return origins.result()


@pytest.mark.parametrize(
    ("first", "other"),
    [
        (b"1", b"1"),
        (b"1e2", b"100.0"),
        (b'{"a":1,"b":2}', b'{ "b" : 2, "a" : 1 }'),
        (b'"\\u00e9"', b'"\xc3\xa9"'),
        (b"[1, 2]", b"[1,2]"),
        (b"123456789012345678901234567890", b" 123456789012345678901234567890"),
    ],
)
def test_equivalent_json_texts_are_the_same(first, other):
    assert json_equal(first, other)
    assert json_equal(other, first)


def test_different_values_differ():
    texts = [b"1", b"1.0", b"true", b'"1"', b"null", b"0", b"-0.0", b"0.0", b"false", b"[]", b"{}"]
    texts += [b"[1]", b"[1.0]", b"[true]", b"9007199254740993", b"9007199254740992", b'"true"']
    for number, text in enumerate(texts):
        assert [other for other in texts if json_equal(text, other)] == [texts[number]]


def test_invalid_json_differs_unless_identical():
    assert json_equal(b"nonsense", b"nonsense")
    assert not json_equal(b"nonsense", b"1")


def test_only_objects_have_fields():
    assert fields_of(JSON, b'{"b":1,"a":[2]}') == {"b": b"1", "a": b"[2]"}
    for value in (b"[]", b"1", b'"{}"', b"null", b"nonsense", b""):
        assert fields_of(JSON, value) is None
    assert fields_of(Kind.BYTES.value, b'{"a":1}') is None


def test_field_is_blamed_on_the_version_that_introduced_its_value():
    versions = [b'{"x":1}', b'{"x":2}', b'{"x":2,"y":1}', b'{"y":2,"x":2}']
    assert field_origins(*versions) == [("y", 4), ("x", 2)]


def test_restored_value_is_blamed_on_the_restoring_version():
    assert field_origins(b'{"x":1}', b'{"x":2}', b'{"x":1}') == [("x", 3)]
    assert field_origins(b'{"x":1}', b"{}", b'{"x":1}') == [("x", 3)]


def test_intervening_delete_or_other_kind_resets_all_fields():
    others = [(Kind.TOMBSTONE.value, b""), (Kind.BYTES.value, b'{"x":1}'), (JSON, b"1")]
    for kind, between in others:
        actual = field_origins(b'{"x":1}', between, b'{"x":1}', kinds=[JSON, kind, JSON])
        assert actual == [("x", 3)]


def test_unchanged_field_is_blamed_on_the_first_version():
    assert field_origins(b'{"x":1}') == [("x", 1)]
    assert field_origins(b'{"x":1}', b'{ "x": 1 }', b'{"x":1}') == [("x", 1)]


def test_search_stops_once_all_fields_are_resolved():
    origins = FieldOrigins(JSON, b'{"x":1,"y":1}', 9)
    origins.add_older(JSON, b'{"x":1,"y":2}', 8)
    assert not origins.complete
    origins.add_older(JSON, b'{"x":2,"y":2}', 7)
    assert origins.complete
    assert origins.result() == [("x", 8), ("y", 9)]
    assert FieldOrigins(JSON, b"{}", 1).complete
    assert FieldOrigins(JSON, b"[1]", 1).complete


def test_last_duplicate_field_wins():
    assert field_origins(b'{"x":1,"x":2}', b'{"x":2}') == [("x", 1)]


# -- Searching for causes


def walk_causes(start, causes, limit=1000):
    search = CauseSearch(start, "k", limit)
    actual = []
    while (cause := search.next()) is not None:
        actual.append((cause.commit_ts, cause.distance))
        for commit_ts in causes.get(cause.commit_ts, ()):
            search.add(commit_ts)
    return actual


def test_commit_without_causes_yields_only_itself():
    assert walk_causes(7, {}) == [(7, 0)]


def test_causes_are_ordered_by_distance_then_latest_first():
    causes = {9: [3, 5], 5: [4, 1], 3: [2], 4: [2]}
    assert walk_causes(9, causes) == [(9, 0), (5, 1), (3, 1), (4, 2), (2, 2), (1, 2)]


def test_each_commit_appears_once_at_its_shortest_distance():
    causes = {9: [8, 1, 8], 8: [7, 1], 7: [1]}
    assert walk_causes(9, causes) == [(9, 0), (8, 1), (1, 1), (7, 2)]


@pytest.mark.parametrize("limit", range(6))
def test_limit_truncates_the_result(limit):
    causes = {9: [3, 5], 5: [4, 1], 3: [2], 4: [2]}
    assert walk_causes(9, causes, limit) == walk_causes(9, causes)[:limit]


@pytest.mark.parametrize("seed", range(20))
def test_memory_is_bounded_and_no_cause_is_missed(seed):
    random = Random(seed)
    causes = {
        commit_ts: random.sample(range(1, commit_ts), min(commit_ts - 1, random.randint(0, 40)))
        for commit_ts in range(1, 200)
    }
    all_causes = walk_causes(199, causes)
    assert all_causes == sorted(all_causes, key=lambda step: (step[1], -step[0]))
    search, actual = CauseSearch(199, "k", 30), []
    while (cause := search.next()) is not None:
        actual.append((cause.commit_ts, cause.distance))
        for commit_ts in causes[cause.commit_ts]:
            search.add(commit_ts)
            assert len(search._next_frontier) <= 60
    assert actual == all_causes[:30]


def test_cause_lists_the_keys_read_unless_all_are_relevant():
    search = CauseSearch(9, "k", 10)
    assert search.next() == (9, 0, {"k"})
    for commit_ts, key in [(5, "a"), (5, "b"), (4, "a"), (4, None), (4, "b")]:
        search.add(commit_ts, key)
    for number in range(99):
        search.add(3, str(number))
    assert [search.next(), search.next(), search.next()] == [
        *((5, 1, {"a", "b"}), (4, 1, set()), (3, 1, set()))
    ]


@pytest.mark.parametrize(
    ("extra", "source"),
    [
        ({"merge.source": "s", "merge.source_ts": "12"}, ("s", 12)),
        ({"merge.source": "s"}, None),
        ({"merge.source_ts": "12"}, None),
        *[
            ({"merge.source": "s", "merge.source_ts": ts}, None)
            for ts in ("", "-1", "x", "\u0661", "9" * 99)
        ],
    ],
)
def test_merge_source_is_parsed_and_invalid_metadata_is_ignored(extra, source):
    assert merge_source(Metadata(extra=tuple(extra.items()))) == source
