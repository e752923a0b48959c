"""The exception hierarchy matches its documentation, and errors can be pickled."""

import inspect
import pickle
import re
from pathlib import Path

import pytest

from statehouse import errors

DOCS_PAGE = Path(__file__).parents[3] / "docs" / "sdk" / "errors.md"
ERROR_CLASSES = [
    kind
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, errors.StatehouseError)
]


def documented_parents():
    """Map each class name to its parent's, as drawn in docs/sdk/errors.md."""
    parents, ancestors = {}, []
    for line in DOCS_PAGE.read_text("utf-8").splitlines():
        match = re.match(r"\| ([│├└ ]*)`(\w+Error)` \|", line)
        if match:
            depth = len(match[1]) // 2
            ancestors[depth:] = [match[2]]
            parents[match[2]] = ancestors[depth - 1] if depth else None
    return parents


def test_documented_hierarchy_matches_the_classes():
    parents = documented_parents()
    assert set(parents) == {kind.__name__ for kind in ERROR_CLASSES}
    for kind in ERROR_CLASSES:
        assert kind.__bases__[0].__name__ == (parents[kind.__name__] or "Exception")


@pytest.mark.parametrize("kind", ERROR_CLASSES)
def test_every_error_is_a_statehouse_error_and_survives_pickling(kind):
    error = kind("what happened")
    error.add_note("a note")
    copy = pickle.loads(pickle.dumps(error))
    assert isinstance(copy, errors.StatehouseError)
    assert (type(copy), str(copy), vars(copy)) == (kind, "what happened", vars(error))


def test_attributes_survive_pickling():
    cause = errors.TooLargeError("too large", "value_bytes_max", 5, 9)
    conflict = errors.Conflict("n", "a", "k", expected_version=1, actual_version=2)
    for error in (
        cause,
        errors.InvalidValueError("bad", "$.x"),
        errors.ConflictError("conflict", (conflict,)),
    ):
        copy = pickle.loads(pickle.dumps(error))
        assert vars(copy) == vars(error)
    aborted = pickle.loads(pickle.dumps(errors.TransactionAbortedError("aborted", cause)))
    assert vars(aborted.cause) == vars(cause)


def test_invalid_request_is_a_value_error():
    assert issubclass(errors.InvalidValueError, ValueError)


def test_connection_error_is_not_the_builtin():
    assert not issubclass(errors.ConnectionError, OSError)


@pytest.mark.parametrize(
    ("attributes", "text"),
    [
        ({"expected_version": 3}, "expected version 3, found never written"),
        (
            {"expected_absent": True, "actual_version": 2, "actual_commit_ts": 9}
            | {"actual_exists": True},
            "expected no value, found version 2 of commit 9",
        ),
        (
            {"unchanged_since": 4, "actual_version": 2, "actual_commit_ts": 9},
            "expected unchanged since commit 4, found deleted at version 2 of commit 9",
        ),
    ],
)
def test_conflict_formats_as_a_sentence(attributes, text):
    assert str(errors.Conflict("n", "a", "k", **attributes)) == f"n/a/k: {text}"
