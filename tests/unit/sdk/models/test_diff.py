"""Diffs are exact, addressed by path, and sufficient to rebuild the new value."""

import copy
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._client.wire.decode import diff_of
from statehouse._values.alignment import shifted_edits
from statehouse.models.diff import (
    ABSENT,
    Diff,
    KeyChange,
    format_write,
    json_diff,
    readable_changes,
    same,
)
from statehouse.models.state import StateResult
from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

leaves = (
    st.none()
    | st.booleans()
    | st.integers(-3, 3)
    | st.sampled_from([0.0, -0.0, 1.0, 2.5])
    | st.sampled_from(["", "a", "b"])
)
values = st.recursive(
    leaves,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.sampled_from(["a", "b", "odd name"]), inner, max_size=3)
    ),
    max_leaves=12,
)


def apply(changes, value):
    """Apply the changes in order."""
    value = copy.deepcopy(value)
    for change in changes:
        if not change.steps:
            value = copy.deepcopy(change.after)
            continue
        container = value
        for step in change.steps[:-1]:
            container = container[step]
        last = change.steps[-1]
        if change.kind == "removed":
            del container[last]
        elif change.kind == "added" and isinstance(container, list):
            assert last == len(container), "additions to a list must be at its end"
            container.append(copy.deepcopy(change.after))
        else:
            container[last] = copy.deepcopy(change.after)
    return value


def canonical_json(value):
    """A value as text in which 1, 1.0, -0.0 and true differ, and the order of fields does not."""
    return json.dumps(value, sort_keys=True)


@given(values, values)
def test_applying_the_changes_yields_the_new_value(before, after):
    assert canonical_json(apply(json_diff(before, after), before)) == canonical_json(after)


@given(values, values)
def test_there_are_changes_if_and_only_if_the_values_differ(before, after):
    assert (json_diff(before, after) == ()) == (canonical_json(before) == canonical_json(after))
    assert same(before, after) == (canonical_json(before) == canonical_json(after))


@given(values)
def test_a_value_does_not_differ_from_itself(value):
    assert json_diff(value, copy.deepcopy(value)) == ()


@given(values, values)
def test_reverse_diff_has_the_same_paths(before, after):
    forward = {(change.path, change.kind) for change in json_diff(before, after)}
    backward = {(change.path, change.kind) for change in json_diff(after, before)}
    opposite = {"added": "removed", "removed": "added", "changed": "changed"}
    assert {(path, opposite[kind]) for path, kind in forward} == backward


def paths(before, after):
    return [(change.path, change.kind) for change in json_diff(before, after)]


def test_path_format():
    before = {"plan": {"steps": [{"name": "a"}, {"name": "b"}, {"name": "c"}]}, "odd name": 1}
    after = {"plan": {"steps": [{"name": "a"}, {"name": "b"}, {"name": "d"}]}, "odd name": 2}
    assert paths(before, after) == [("plan.steps[2].name", "changed"), ('["odd name"]', "changed")]


def test_path_may_start_with_an_index_or_be_empty():
    assert paths([1], [2]) == [("[0]", "changed")]
    assert paths(1, [1]) == [("", "changed")]
    assert paths(ABSENT, {"a": 1}) == [("", "added")]
    assert paths(b"one", b"two") == [("", "changed")]
    assert paths(b"one", "one") == [("", "changed")]


def test_lists_are_compared_by_index_and_shrink_from_the_end():
    assert paths([1, 2, 3, 4], [1, 9]) == [
        ("[1]", "changed"),
        ("[3]", "removed"),
        ("[2]", "removed"),
    ]
    assert paths([1], [1, 2, 3]) == [("[1]", "added"), ("[2]", "added")]


@pytest.mark.parametrize(
    ("first", "other"), [(1, 1.0), (1, True), (0, False), (0.0, -0.0), (None, False), ("1", 1)]
)
def test_equal_looking_values_of_different_types_differ(first, other):
    assert paths({"a": first}, {"a": other}) == [("a", "changed")]


def test_none_differs_from_absent():
    (change,) = json_diff({"a": None}, {})
    assert (change.kind, change.before, change.after) == ("removed", None, ABSENT)
    assert change.to_dict() == {"path": "a", "kind": "removed", "before": None}


def test_values_at_the_maximum_depth_are_compared():
    def nested(leaf):
        for _ in range(511):
            leaf = [leaf]
        return leaf

    (change,) = json_diff(nested(1), nested(2))
    assert change.path == "[0]" * 511
    assert not same(nested(1), nested(2))


def result(value, version=1):
    return StateResult(value, version, 10 + version, True, "k")


def diff(*changes):
    return Diff("default", "scout", "scout", 11, 12, tuple(changes))


CHANGED = KeyChange("plan", result({"a": 1, "b": [1]}), result({"a": 2, "b": [1, 2]}, 2))
ADDED = KeyChange("new", None, result("x"))
REMOVED = KeyChange("old", result(b"\x00"), None)


def test_diff_separates_added_removed_and_changed():
    result = diff(CHANGED, ADDED, REMOVED)
    assert (result.changed, result.added, result.removed) == ((CHANGED,), (ADDED,), (REMOVED,))
    assert result
    assert not diff()


def test_diff_formats_as_lines():
    assert diff(ADDED, REMOVED, CHANGED).lines() == [
        '+ new  v1  "x"',
        "- old  v1  <1 bytes>",
        "~ plan  v1 -> v2",
        "    ~ a: 1 -> 2",
        "    + b[1]: 2",
    ]


def test_field_order_is_ignored():
    def record(text, version):
        record = state.Record(key="k", version=version, commit_ts=version, exists=True)
        record.value.json = text
        return record

    key = history.KeyDiff(key="k", a=record(b'{"a":1,"b":2}', 1), b=record(b'{"b":2,"a":1}', 2))
    request = history.DiffRequest(namespace="n", agent_id="a")
    assert not diff_of(request, [history.DiffResponse(keys=[key], a=1, b=2)])
    key.b.value.json = b'{"b":2,"a":1.0}'
    assert diff_of(request, [history.DiffResponse(keys=[key], a=1, b=2)])


def test_newline_in_a_key_is_escaped():
    change = KeyChange("a\nb", result({"c\nd": 1}), result({"c\nd": 2}))
    assert all("\n" not in line for line in diff(change).lines())


def test_diff_converts_to_json():
    document = json.loads(diff(CHANGED, ADDED, REMOVED).to_json())
    assert (document["a"], document["b"]) == (11, 12)
    assert [key["kind"] for key in document["keys"]] == ["changed", "added", "removed"]
    assert document["keys"][0]["fields"] == [
        {"path": "a", "kind": "changed", "before": 1, "after": 2},
        {"path": "b[1]", "kind": "added", "after": 2},
    ]
    assert document["keys"][2]["before"]["value_base64"] == "AA=="


def test_absent_is_a_falsy_singleton():
    assert repr(ABSENT) == "ABSENT"
    assert not ABSENT
    assert copy.deepcopy(ABSENT) is ABSENT


LONG = "x" * 200


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"a": 1}, {"a": 2}, '{"a":2}'),
        ({"a": LONG}, {"a": LONG}, "(no visible change)"),
        ({"a": LONG, "b": 1}, {"a": LONG, "b": True}, "b: 1 -> true"),
        ({"a": LONG, "b": 1}, {"a": LONG, "c": None}, "- b: 1, + c: null"),
        ([LONG], [LONG, "next"], '+ [1]: "next"'),
        ({"a": LONG + "yes"}, {"a": LONG + "no"}, 'a: "...xxxxxxxxyes" -> "...xxxxxxxxno"'),
        (LONG, LONG + "!", '(value): "...xxxxxxxx" -> "...xxxxxxxx!"'),
        ([], {"a": LONG}, '{"a":"' + "x" * 111 + "..."),
    ],
)
def test_a_write_is_described_by_its_value_or_its_changes(before, after, expected):
    assert format_write(before, after) == expected


def test_long_and_many_changes_do_not_hide_a_short_one():
    before = {"note": "a" * 500, "log": list(range(100)), "status": "paid"}
    after = {"note": "b" * 500, "log": list(range(100, 200)), "status": "shipped"}
    line = format_write(before, after)
    assert line.startswith('note: "aaa')
    assert line.endswith('status: "paid" -> "shipped", and 100 more in log')
    assert len(line) < 150


def test_a_moved_item_is_two_changes_in_text_and_is_compared_by_index_in_json():
    tasks = [f"task-{number}" for number in range(30)]
    before, after = {"open": tasks, "done": []}, {"open": tasks[1:], "done": tasks[:1]}
    assert format_write(before, after) == '- open[0]: "task-0", + done[0]: "task-0"'
    change = KeyChange("plan", result(before), result(after, 2))
    assert diff(change).lines()[1:] == ['    - open[0]: "task-0"', '    + done[0]: "task-0"']
    assert len(change.to_dict()["fields"]) == 31


@pytest.mark.parametrize("step", [1, 2])
def test_a_window_of_long_messages_shows_a_new_one(step):
    messages = [{"role": "user", "text": f"message {number} {LONG}"} for number in range(10)]
    line = format_write(messages[:8], messages[step : 8 + step])
    assert line.startswith("- [0]: ")
    assert f'+ [{8 - step}]: {{"role":"user","text":"message 8' in line
    assert len(line) < 200


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ([1, 2, 3], [0, 1, 2, 3], ["+ [0]: 0"]),
        ([1, 2, 3, 4, 5], [2, 3, 5], ["- [0]: 1", "- [3]: 4"]),
        ([0, 1, 0, 2], [1, 0, 2, 0], ["- [0]: 0", "+ [3]: 0"]),
        ([0, 5, 6, 1], [5, 6, True], ["- [0]: 0", "~ [2]: 1 -> true"]),
        ([0, 1], [1, 2], ["~ [0]: 0 -> 1", "~ [1]: 1 -> 2"]),
    ],
)
def test_items_that_only_shifted_are_left_out(before, after, expected):
    assert list(map(str, readable_changes(before, after))) == expected


@given(st.lists(leaves), st.lists(leaves))
def test_readable_changes_account_for_the_whole_new_list(before, after):
    changes = list(readable_changes(before, after))
    removed = {change.steps[0] for change in changes if change.kind == "removed"}
    rebuilt = [item for index, item in enumerate(before) if index not in removed]
    for change in changes:
        if change.kind == "added":
            rebuilt.insert(change.steps[0], change.after)
        elif change.kind == "changed":
            rebuilt[change.steps[0]] = change.after
    assert json.dumps(rebuilt) == json.dumps(after)


@pytest.mark.parametrize("distinct", [2, 100, 10_000])
def test_aligning_compares_each_item_a_bounded_number_of_times(distinct):
    class Item(str):
        __slots__ = ()
        __hash__ = str.__hash__
        comparisons = 0

        def __eq__(self, other):
            Item.comparisons += 1
            return super().__eq__(other)

    items = [Item(number % distinct) for number in range(10_000)]
    shifted_edits(items, sorted(items, reverse=True))
    assert 0 < Item.comparisons < 12 * len(items)
