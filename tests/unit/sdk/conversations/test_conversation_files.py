"""Comparing the files and the unreadable state of conversations."""

import difflib

import pytest
from statehouse.conversations import Conversation, Placeholder, Step
from statehouse.conversations._files import unified_diff


def with_state(**state):
    return Conversation("langgraph", "t", "", 1, state=state)


def test_hunks_are_those_of_difflib():
    old = [f"line {number}" for number in range(40)]
    new = ["first", *old[:10], "changed", *old[11:30], *old[33:]]
    expected = list(difflib.unified_diff(old, new, lineterm=""))[2:]
    assert list(unified_diff("\n".join(old), "\n".join(new))) == expected


def test_a_final_newline_is_a_difference():
    note = "\\ No newline at the end of the new file"
    assert list(unified_diff("a\n", "a")) == ["@@ -1,1 +1,1 @@", "-a", "+a", note]


def test_a_repetitive_file_gets_a_coarse_but_correct_diff():
    old = [str(number % 101) for number in range(20_000)]
    new = [str(number * 7 % 101) for number in range(20_000)]
    lines = list(unified_diff("\n".join(old), "\n".join(new)))
    assert [line[1:] for line in lines if line[0] in " -"] == old
    assert [line[1:] for line in lines if line[0] in " +"] == new


def test_files_are_compared_by_content_in_either_format():
    first = with_state(files={"/a": {"content": ["x", "y"], "modified_at": "1"}})
    assert not first.compare(with_state(files={"/a": {"content": "x\ny", "modified_at": "2"}}))
    other = with_state(files={"/b": {"content": ""}})
    assert first.compare(other).lines() == ["- file /a (2 lines)", "+ file /b (0 lines)"]


def test_another_field_named_files_is_ordinary_state():
    first, second = (with_state(files={"a": {"content": "x", "owner": name}}) for name in "pq")
    assert first.compare(second).lines() == ['~ files.a.owner: "p" -> "q"']
    assert Step("", 1, updates={"files": {}}).lines() == ["files = {}"]
    assert Step("", 1, updates={"files": {"cv": None}}).lines() == ['files = {"cv": null}']


@pytest.mark.parametrize(
    "value", [Placeholder.of("encrypted"), {"scan": [Placeholder.of("unsupported", "4 bytes")]}]
)
def test_what_cannot_be_read_is_never_equal(value):
    diff = with_state(notes=value, count=1).compare(with_state(notes=value, count=1))
    assert diff
    assert (diff.not_compared, diff.state) == (("notes",), ())
